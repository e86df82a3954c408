//! A browser with cookies, whose requests a test can send one at a time. It checks the attributes of each cookie.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context as _, bail, ensure};
use data_encoding::BASE64URL_NOPAD;
use http::{HeaderMap, HeaderName, Uri};
use mesh_harness::Result;
use mesh_harness::hostile::careless_tls;
use mesh_harness::probe::PATIENCE;
use mesh_harness::sso::browser;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;
use socket2::{Domain, Socket, Type};

use super::host;
use crate::sso::exchange::fresh_address;

/// The limits of Chromium and Firefox.
const REDIRECTS_MAX: usize = 20;
const COOKIE_BYTES_MAX: usize = 4096;

pub(super) const NAVIGATION: [&str; 3] = [
    "Accept: text/html",
    "Sec-Fetch-Dest: document",
    "Sec-Fetch-Mode: navigate",
];
pub(super) const WEBSOCKET: [&str; 4] = [
    "Connection: upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
];

pub(super) type Connection = BufReader<StreamOwned<ClientConnection, TcpStream>>;
pub(super) type Cookies = BTreeMap<String, String>;

#[derive(Clone)]
pub(super) struct Visitor {
    /// The first one gets the next request, whatever the port of its URL is.
    proxies: [SocketAddr; 2],
    address: SocketAddr,
    /// By host. Cookies do not expire, so that the proxies must enforce each end themselves.
    jar: BTreeMap<String, Cookies>,
    /// The hosts whose cookies it does not store.
    pub(super) blocked: Vec<String>,
    /// The URLs of all navigations.
    pub(super) history: Vec<String>,
}

impl Visitor {
    pub(super) fn new(proxies: [SocketAddr; 2]) -> Self {
        Self {
            proxies,
            address: (fresh_address(), 0).into(),
            jar: BTreeMap::new(),
            blocked: Vec::new(),
            history: Vec::new(),
        }
    }

    pub(super) fn cookies(&mut self, name: &str) -> &mut Cookies {
        self.jar.entry(host(name)).or_default()
    }

    /// Navigates, and follows all redirects.
    pub(super) fn open(&mut self, url: &str) -> Result<Reply> {
        Ok(self.open_tabs(&[url.to_owned()], 0)?.remove(0))
    }

    /// Navigates in several tabs. All send their first requests together, and the responses arrive in a random order.
    pub(super) fn open_tabs(&mut self, urls: &[String], seed: u64) -> Result<Vec<Reply>> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut tabs = urls
            .iter()
            .map(|url| self.navigate(url))
            .collect::<Result<Vec<_>>>()?;
        let mut loading = Vec::from_iter(0..tabs.len());
        for _ in 0..REDIRECTS_MAX * tabs.len() {
            let tab = loading.swap_remove(random.random_range(0..loading.len()));
            self.store(&tabs[tab])?;
            if tabs[tab].status == 302 {
                tabs[tab] = self.navigate(&tabs[tab].location())?;
                loading.push(tab);
            }
            if loading.is_empty() {
                return Ok(tabs);
            }
        }
        bail!("too many redirects: {:#?}", self.history)
    }

    /// Follows redirects, and returns the first URL whose path ends with `end`, without requesting it.
    pub(super) fn open_until(&mut self, url: &str, end: &str) -> Result<String> {
        let mut url = url.to_owned();
        for _ in 0..REDIRECTS_MAX {
            url = self.step(&url)?.location();
            if url.parse::<Uri>()?.path().ends_with(end) {
                return Ok(url);
            }
        }
        bail!("no redirect to {end}: {:#?}", self.history)
    }

    /// Navigates, and follows no redirect.
    pub(super) fn step(&mut self, url: &str) -> Result<Reply> {
        let reply = self.navigate(url)?;
        self.store(&reply)?;
        Ok(reply)
    }

    /// Sends a GET request that is no navigation.
    pub(super) fn fetch(&mut self, url: &str) -> Result<Reply> {
        self.send("GET", url, &[])
    }

    /// Sends the cookies and these fields, and stores no cookie.
    pub(super) fn send(&mut self, method: &str, url: &str, fields: &[&str]) -> Result<Reply> {
        let (mut reply, connection) = self.begin(method, url, fields)?;
        let length = reply.header("content-length").parse().unwrap_or(0);
        connection.take(length).read_to_string(&mut reply.text)?;
        Ok(reply)
    }

    /// As [`Self::send`], but reads only the head of the response.
    pub(super) fn begin(
        &mut self,
        method: &str,
        url: &str,
        fields: &[&str],
    ) -> Result<(Reply, Connection)> {
        let uri: Uri = url.parse()?;
        ensure!(uri.scheme_str() == Some("https"), "{url}");
        let (authority, target) = (uri.authority().unwrap(), uri.path_and_query().unwrap());
        let mut head = format!("{method} {target} HTTP/1.1\r\nHost: {authority}\r\n");
        let cookies = self.jar.get(authority.host()).into_iter().flatten();
        let cookies = Vec::from_iter(cookies.map(|(name, value)| format!("{name}={value}")));
        if !cookies.is_empty() {
            head += &format!("Cookie: {}\r\n", cookies.join("; "));
        }
        head.extend(fields.iter().flat_map(|field| [field, "\r\n"]));
        let mut connection = self.connect(authority.host())?;
        connection.get_mut().write_all((head + "\r\n").as_bytes())?;

        let mut lines = (&mut connection).lines();
        let mut reply = Reply {
            url: url.to_owned(),
            status: lines.next().context("no response")??[9..12].parse()?,
            ..Reply::default()
        };
        while let Some((name, value)) = lines.next().context("the head is cut")??.split_once(':') {
            reply
                .headers
                .append(name.parse::<HeaderName>()?, value.trim().parse()?);
        }
        Ok((reply, connection))
    }

    fn connect(&mut self, host: &str) -> Result<Connection> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&self.address.into())?;
        socket.connect(&self.proxies[0].into())?;
        self.proxies.reverse();
        let socket = TcpStream::from(socket);
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        let (tls, _) = careless_tls(None, &[b"http/1.1"])?;
        let tls = ClientConnection::new(tls.into(), host.to_owned().try_into()?)?;
        Ok(BufReader::new(StreamOwned::new(tls, socket)))
    }

    fn navigate(&mut self, url: &str) -> Result<Reply> {
        self.history.push(url.to_owned());
        if !url.starts_with("http://127.0.0.1:") {
            return self.send("GET", url, &NAVIGATION);
        }
        let of_provider = browser::get(url)?;
        Ok(Reply::redirect(
            &of_provider.location.context(of_provider.text)?,
        ))
    }

    fn store(&mut self, reply: &Reply) -> Result {
        for line in reply.headers.get_all("set-cookie") {
            let parts = Vec::from_iter(line.to_str()?.split("; "));
            let is_protected = ["Path=/", "Secure", "HttpOnly", "SameSite=Lax"]
                .iter()
                .all(|it| parts.contains(it));
            ensure!(
                is_protected && parts[0].starts_with("__Host-") && line.len() <= COOKIE_BYTES_MAX,
                "{line:?}"
            );
            ensure!(
                reply.header("cache-control").contains("no-store"),
                "{reply:?}"
            );
            let age = parts
                .iter()
                .find_map(|it| it.strip_prefix("Max-Age="))
                .context("no Max-Age")?;
            let (name, value) = parts[0].split_once('=').context("no value")?;
            let host = reply.url.parse::<Uri>()?.host().unwrap().to_owned();
            let is_kept = age != "0" && !self.blocked.contains(&host);
            let cookies = self.jar.entry(host).or_default();
            match is_kept {
                true => cookies.insert(name.to_owned(), value.to_owned()),
                false => cookies.remove(name),
            };
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct Reply {
    pub(super) url: String,
    pub(super) status: u16,
    pub(super) text: String,
    pub(super) headers: HeaderMap,
}

impl Reply {
    fn redirect(url: &str) -> Self {
        let headers = HeaderMap::from_iter([(http::header::LOCATION, url.parse().unwrap())]);
        Self {
            status: 302,
            headers,
            ..Self::default()
        }
    }

    /// Empty if there is no such field.
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |it| it.to_str().unwrap())
    }

    #[track_caller]
    pub(super) fn expect(&self, status: u16) -> &Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    /// Asserts that this is a page for people with these texts.
    #[track_caller]
    pub(super) fn expect_page(&self, status: u16, texts: &[&str]) {
        let is_page = self
            .expect(status)
            .header("content-type")
            .starts_with("text/html");
        assert!(
            is_page && texts.iter().all(|it| self.text.contains(it)),
            "{texts:?}: {self:?}"
        );
    }

    #[track_caller]
    pub(super) fn location(&self) -> String {
        self.expect(302).header("location").to_owned()
    }

    /// Returns the URL of the link with this label.
    #[track_caller]
    pub(super) fn link(&self, label: &str) -> String {
        let (before, _) = self
            .text
            .split_once(&format!(">{label}</a>"))
            .expect(&self.text);
        let (_, rest) = before.rsplit_once("href=\"").unwrap();
        rest.split('"').next().unwrap().replace("&amp;", "&")
    }

    /// Returns the request as the application has received it.
    #[track_caller]
    pub(super) fn echoed(&self) -> Value {
        serde_json::from_str(&self.expect(200).text).expect(&self.text)
    }

    /// Returns the user, the address and the groups that the application has received, with `|` between repeated fields.
    #[track_caller]
    pub(super) fn identity(&self) -> [String; 3] {
        let request = self.echoed();
        ["user", "email", "groups"].map(|name| {
            let values = request["headers"][format!("x-forwarded-{name}")].as_array();
            Vec::from_iter(values.into_iter().flatten().filter_map(Value::as_str)).join("|")
        })
    }
}

/// Returns the URL with another value of a field of its `state`. A MAC after the state stays.
pub(super) fn with_state(url: &str, name: &str, value: &str) -> Result<String> {
    let state = browser::parameter(url, "state").context("no state")?;
    let (form, mac) = state.split_at(state.find('.').unwrap_or(state.len()));
    let form = format!(
        "?{}",
        String::from_utf8(BASE64URL_NOPAD.decode(form.as_bytes())?)?
    );
    ensure!(browser::parameter(&form, name).is_some(), "{form}");
    let form = browser::with_parameter(&form, name, value)?;
    browser::with_parameter(
        url,
        "state",
        &(BASE64URL_NOPAD.encode(&form.as_bytes()[1..]) + mac),
    )
}
