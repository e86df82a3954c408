//! `[store]`

use std::path::PathBuf;

use certs::PEM_BYTES_MAX;
use mesh_files::text::{decode_pem, decode_text};

use super::proxy::ProxySection;
use crate::checker::Checker;
use crate::declare::section;
use crate::full_key::{FullKey, key};
use crate::http_proxy::PASSWORD_FILE_BYTES_MAX;
use crate::input;
use crate::store_url::{EtcdUrl, Password, StoreUrl};
use crate::values::string;

const URL: &FullKey = &key!(store.url);

section! {
    StoreSection {
        /// A file as in `"redb:PATH"`, or `"etcd://host:port/prefix"` for a fleet.
        url: StoreUrl => string("URL", parse_url)
            .example(r#""redb:store.redb""#)
            .hint(r#"or "etcd://host:2379/mesh" for a fleet, or remove the section"#)
            // `Display` masks the password.
            .shown(StoreUrl::to_string),
    }
}

impl StoreSection {
    /// Resolves the path of a file against the state directory of the proxy.
    pub(super) fn validate(
        self,
        check: &mut Checker<'_>,
        proxy: &ProxySection,
    ) -> Option<StoreUrl> {
        let Some(StoreUrl::Redb(path)) = self.url else {
            return self.url;
        };
        let path = match proxy.state_dir.as_ref()? {
            Some(state_dir) => state_dir.join(path),
            None if path.is_absolute() => path,
            None => {
                let what = "the file would be in proxy.state_dir, and that is not set";
                return check.reject(URL, what, "set proxy.state_dir, or write an absolute path");
            }
        };
        if proxy.has_peers() {
            check.warn(
                URL,
                "a file is not shared with the proxies in proxy.peers: only this proxy keeps the tunnels in it; \
                 use etcd://… to have them on every proxy",
            );
        }
        let absolute = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
        check.show(URL, StoreUrl::Redb(absolute).to_string());
        Some(StoreUrl::Redb(path))
    }
}

/// The errors do not quote the URL, because it may contain a password.
fn parse_url(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<StoreUrl> {
    match text.parse::<StoreUrl>() {
        Ok(StoreUrl::Etcd(_)) if !cfg!(feature = "etcd") => check.reject(
            key,
            "this build of node does not support etcd",
            "use a build with `--features etcd`, or write redb:PATH",
        ),
        Ok(StoreUrl::Etcd(url)) => {
            let url = resolve_files(check, url);
            check_encodings(check, key, &url);
            // The store reports a file that it cannot read.
            if let Password::File(path) = &url.password
                && let Ok(password) = input::read_text(path, PASSWORD_FILE_BYTES_MAX)
            {
                check.check_secret(key, path, &password);
            }
            Some(StoreUrl::Etcd(url))
        }
        Ok(url) => Some(url),
        Err(error) => {
            for fault in error.diagnoses() {
                let remedy = fault.remedy().map_or_else(
                    || "write redb:PATH, or etcd://host:port/prefix".to_owned(),
                    ToString::to_string,
                );
                check.error(key, format!("is not a store URL: {}", fault.cause), remedy);
            }
            None
        }
    }
}

fn check_encodings(check: &mut Checker<'_>, key: &FullKey, url: &EtcdUrl) {
    let mut errors = Vec::new();
    if let Password::File(path) = &url.password {
        errors.push((
            path,
            input::encoding_error(path, PASSWORD_FILE_BYTES_MAX, decode_text),
        ));
    }
    if let Some(tls) = &url.tls {
        let identity = tls.identity.iter().flat_map(|(cert, key)| [cert, key]);
        for path in tls.ca.iter().chain(identity) {
            errors.push((path, input::encoding_error(path, PEM_BYTES_MAX, decode_pem)));
        }
    }
    for (path, error) in errors {
        if let Some(error) = error {
            check.error(key, format!("{} {error}", path.display()), error.remedy());
        }
    }
}

/// Resolves the files that a URL names in the same way as those of all other keys.
fn resolve_files(check: &Checker<'_>, mut url: EtcdUrl) -> EtcdUrl {
    let resolve = |path: &mut PathBuf| {
        if let Some(text) = path.to_str() {
            *path = check.resolve(URL, text);
        }
    };
    if let Password::File(path) = &mut url.password {
        resolve(path);
    }
    if let Some(tls) = &mut url.tls {
        tls.ca.iter_mut().for_each(resolve);
        if let Some((cert, key)) = &mut tls.identity {
            resolve(cert);
            resolve(key);
        }
    }
    url
}
