//! The home directory as kubectl finds it.

use std::ffi::OsString;
use std::path::PathBuf;

/// Returns the directory in which kubectl looks for `.kube`.
#[must_use]
pub fn home() -> Option<PathBuf> {
    if cfg!(windows) {
        home_on_windows(&|name| std::env::var_os(name))
    } else {
        std::env::home_dir()
    }
}

/// The three candidates differ where Git or a domain sets the variables.
fn home_on_windows(variable: &dyn Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let value = |name: &str| variable(name).filter(|value| !value.is_empty());
    let drive = value("HOMEDRIVE").zip(value("HOMEPATH"));
    let drive = drive.map(|(drive, path)| OsString::from_iter([drive, path]));
    let [home, drive, profile] =
        [value("HOME"), drive, value("USERPROFILE")].map(|path| path.map(PathBuf::from));
    let with_config = [&home, &drive, &profile]
        .into_iter()
        .flatten()
        .find(|path| path.join(".kube").join("config").exists());
    let candidates = || [&home, &profile, &drive].into_iter().flatten();
    let is_writable = |path: &&PathBuf| {
        path.metadata()
            .is_ok_and(|it| it.is_dir() && !it.permissions().readonly())
    };
    with_config
        .or_else(|| candidates().find(is_writable))
        .or_else(|| candidates().find(|path| path.exists()))
        .or_else(|| candidates().next())
        .cloned()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_existing_config_wins_and_otherwise_the_first_directory() {
        let dir = tempfile::tempdir().unwrap();
        let [home, drive, profile] = ["home", "drive", "profile"].map(|it| dir.path().join(it));
        let found = || {
            home_on_windows(&|name| match name {
                "HOME" => Some(home.clone().into()),
                "HOMEDRIVE" => Some(dir.path().into()),
                "HOMEPATH" => Some("/drive".into()),
                _ => Some(profile.clone().into()),
            })
        };
        assert_eq!(found().unwrap(), home);
        for path in [&drive, &profile, &home] {
            fs::create_dir(path).unwrap();
            assert_eq!(found().as_ref(), Some(path));
        }
        for path in [&profile, &drive, &home] {
            fs::create_dir(path.join(".kube")).unwrap();
            fs::write(path.join(".kube/config"), "").unwrap();
            assert_eq!(found().as_ref(), Some(path));
        }
        assert_eq!(home_on_windows(&|_| Some(OsString::new())), None);
    }
}
