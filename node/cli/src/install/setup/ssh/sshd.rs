//! The settings of sshd for one account, as sshd itself resolves them from `Include` and `Match`.

use std::path::{Path, PathBuf};
use std::process::Command;

use mesh_io::escape;
use mesh_io::message::shell_word;
use mesh_os::account::Account;

/// It is not in the `PATH` of every user.
const USUAL_PROGRAM: &str = "/usr/sbin/sshd";

const DEFAULT_FILES: &str = ".ssh/authorized_keys .ssh/authorized_keys2";

/// The output of `sshd -T`: a keyword and its value in each line.
#[derive(Default)]
pub(super) struct SshdSettings(String);

impl SshdSettings {
    /// `client` is the address from which the agent connects.
    pub(super) fn query(
        config: Option<&Path>,
        account: &str,
        client: &str,
    ) -> Result<Self, String> {
        let program = Some(USUAL_PROGRAM).filter(|path| Path::new(path).exists());
        let run = |mode: &str| {
            let mut sshd = Command::new(program.unwrap_or("sshd"));
            sshd.args([
                mode,
                "-C",
                &format!("user={account},host={client},addr={client}"),
            ]);
            if let Some(config) = config {
                sshd.arg("-f").arg(config);
            }
            let output = sshd
                .output()
                .map_err(|error| format!("cannot run sshd: {error}"))?;
            if output.status.success() {
                return Ok(Self(String::from_utf8_lossy(&output.stdout).into_owned()));
            }
            let error = String::from_utf8_lossy(&output.stderr);
            Err(format!(
                "`sshd -T` has failed: {}",
                escape::line(error.trim())
            ))
        };
        // -G needs neither host keys nor /run/sshd, but exists only from version 9.3. Some versions accept -C only with -T.
        run("-TG").or_else(|_| run("-T"))
    }

    /// Whether sshd has answered.
    pub(super) fn is_known(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the files of this account alone. A line in a common file would open all accounts.
    pub(super) fn keys_files(&self, account: &Account) -> Result<Vec<PathBuf>, String> {
        let patterns = self.value("authorizedkeysfile").unwrap_or(DEFAULT_FILES);
        let files = patterns
            .split_whitespace()
            .filter_map(|it| own_file(it, account));
        let files = Vec::from_iter(files);
        if files.is_empty() {
            return Err(format!(
                "sshd reads no file that is only for {} (AuthorizedKeysFile {patterns}): add a path with %u there, or \
                 put the line that --dry-run prints where you keep that account's keys",
                account.name
            ));
        }
        Ok(files)
    }

    /// Returns the causes for which sshd would refuse a certificate that `file` admits, each with its remedy.
    pub(super) fn obstacles(&self, account: &Account, file: &Path) -> Vec<String> {
        let (name, mut found) = (&account.name, Vec::new());
        let is_off = |keyword| self.value(keyword) == Some("no");
        if is_off("pubkeyauthentication") {
            found.push(format!(
                "sshd accepts no keys for {name}: set PubkeyAuthentication yes"
            ));
        }
        if account.uid == 0
            && matches!(
                self.value("permitrootlogin"),
                Some("no" | "forced-commands-only")
            )
        {
            found.push(format!(
                "sshd refuses {name} (PermitRootLogin): use another account"
            ));
        }
        if self.is_known() && self.value("usepam") != Some("yes") && account.is_locked() {
            found.push(format!(
                "sshd refuses {name}, because the account is locked: `usermod --password '*' {}` permits keys, but no password",
                shell_word(Path::new(name))
            ));
        }
        if account.shell.ends_with("nologin") || account.shell.ends_with("false") {
            let shell = account.shell.display();
            found.push(format!(
                "{name} can run no command with the shell {shell}: change it with chsh"
            ));
        }
        let home = mesh_os::fs::canonicalize(&account.home).unwrap_or_default();
        let checked = file
            .ancestors()
            .filter(|path| !file.starts_with(&home) || path.starts_with(&home));
        for path in checked.filter(|path| !is_off("strictmodes") && account.shares(path)) {
            found.push(format!(
                "sshd may ignore the keys of {name} (StrictModes), because others can change {path}: it must belong to \
                 {name} or root, and needs `chmod go-w {path}`",
                path = shell_word(path)
            ));
        }
        found
    }

    fn value(&self, keyword: &str) -> Option<&str> {
        let mut entries = self.0.lines().filter_map(|line| line.split_once(' '));
        Some(
            entries
                .find(|(key, _)| key.eq_ignore_ascii_case(keyword))?
                .1,
        )
    }
}

/// Expands a word of `AuthorizedKeysFile`. Returns `None` unless it names one file that depends on the account.
fn own_file(pattern: &str, account: &Account) -> Option<PathBuf> {
    if pattern.eq_ignore_ascii_case("none") || pattern.contains(['*', '?', '[']) {
        return None;
    }
    let (mut path, mut is_own) = (String::new(), !pattern.starts_with('/'));
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            path.push(character);
            continue;
        }
        let token = characters.next()?;
        is_own |= token != '%';
        match token {
            '%' => path.push('%'),
            'h' => path += account.home.to_str()?,
            'u' => path += &account.name,
            'U' => path += &account.uid.to_string(),
            _ => return None,
        }
    }
    Some(account.home.join(path)).filter(|path| is_own && path.is_absolute())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sshd_settings,
    ["usepam no\nauthorizedkeysfile /all/%%u none .ssh/a %h/b /c/%u /d/%U /e/%u/*"],
    |text: &str| {
        let account = Account {
            name: "u4711".into(),
            uid: 4711,
            gid: 1,
            home: "/home/4711".into(),
            shell: PathBuf::new(),
        };
        for file in SshdSettings(text.to_owned())
            .keys_files(&account)
            .unwrap_or_default()
        {
            assert!(file.to_string_lossy().contains("4711"));
        }
    }
);
