//! Profiles: the address and the credentials of a cluster, under a name.
//!
//! Each profile is a file with lines of the form `option = value`. A mistake in one profile
//! therefore does not affect the others, and no command rewrites a file that a user has edited.
#![allow(clippy::disallowed_methods, reason = "the user's own files")]

use std::{
    env, fs, io,
    path::{Path, PathBuf, absolute},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use quipu_client::ClientConfig;

use crate::{
    files::{self, Readers},
    login::LoginArgs,
};

const EXTENSION: &str = ".profile";
/// The file with the name of the profile that commands use by default.
const CURRENT: &str = "current-profile";
const MAX_NAME_BYTES: usize = 64;

/// The connection to one cluster. It names the files with secrets, and contains none.
#[derive(Debug, Default)]
pub struct Profile {
    pub broker: String,
    pub login: LoginArgs,
}

impl Profile {
    /// Returns whether all addresses of a list belong to this profile.
    pub fn has_brokers(&self, brokers: &str) -> bool {
        let own = ClientConfig::new(&self.broker).brokers;
        let others = ClientConfig::new(brokers).brokers;
        others.iter().all(|address| own.contains(address))
    }

    /// Returns the user that authenticates with a password.
    pub fn user(&self) -> Option<&str> {
        self.login.login_user.as_deref()
    }

    fn paths(&mut self) -> [(&'static str, &mut Option<PathBuf>); 6] {
        let login = &mut self.login;
        [
            ("certs-dir", &mut login.certs_dir),
            ("tls-ca", &mut login.tls_ca),
            ("tls-cert", &mut login.tls_cert),
            ("tls-key", &mut login.tls_key),
            ("password-file", &mut login.password_file),
            ("token-file", &mut login.token_file),
        ]
    }

    /// The errors never quote a line, because a user may have put a password there.
    fn parse(text: &str, directory: &Path) -> Result<Self> {
        let (mut profile, mut seen) = (Self::default(), Vec::new());
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((option, value)) = line.split_once('=') else {
                bail!("line {number} is not of the form option = value");
            };
            let option = option.trim().replace('_', "-");
            let stored = unquote(value.trim()).and_then(|it| profile.set(&option, it, directory));
            stored.with_context(|| format!("line {number}"))?;
            ensure!(
                !seen.contains(&option),
                "line {number}: {option} is set twice"
            );
            seen.push(option);
        }
        profile.check()?;
        Ok(profile)
    }

    fn set(&mut self, option: &str, value: &str, directory: &Path) -> Result<()> {
        match option {
            "broker" => self.broker = checked_brokers(value)?.to_owned(),
            "user" => self.login.login_user = Some(value.to_owned()),
            "tls-system-roots" => {
                let parsed = value.parse().ok();
                self.login.tls_system_roots = parsed.context("use true or false")?;
            }
            _ => {
                let found = self.paths().into_iter().find(|it| it.0 == option);
                let (_, path) = found.context(
                    "the option is unknown: use broker, certs-dir, tls-ca, tls-system-roots, tls-cert, tls-key, user, password-file or token-file",
                )?;
                *path = Some(match value.strip_prefix("~/").zip(env::home_dir()) {
                    Some((rest, home)) => home.join(rest),
                    None => directory.join(value),
                });
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        checked_brokers(&self.broker)?;
        self.login.check()
    }

    fn into_text(mut self) -> Result<String> {
        let mut lines = vec![("broker", self.broker.clone())];
        lines.extend(self.login.login_user.clone().map(|user| ("user", user)));
        if self.login.tls_system_roots {
            lines.push(("tls-system-roots", true.to_string()));
        }
        for (option, path) in self.paths() {
            if let Some(path) = path {
                let text = absolute(&path)?.into_os_string().into_string().ok();
                lines.push((option, text.context("a path is not valid UTF-8")?));
            }
        }
        let mut text = String::new();
        for (option, value) in lines {
            ensure!(
                !value.is_empty() && !value.contains(|c: char| c == '"' || c.is_control()),
                "--{option} is empty, or contains a quote or a control character"
            );
            text += &format!("{option} = \"{value}\"\n");
        }
        Ok(text)
    }
}

/// Removes the quotes around a value, and a comment after it.
fn unquote(text: &str) -> Result<&str> {
    let value = match text.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            let (value, rest) = text[1..].split_once(quote).context("a quote is missing")?;
            let rest = rest.trim_start();
            ensure!(
                rest.is_empty() || rest.starts_with('#'),
                "there is text after the closing quote"
            );
            value
        }
        _ => text.split(" #").next().unwrap_or(text).trim_end(),
    };
    ensure!(!value.is_empty(), "the value is empty");
    Ok(value)
}

fn checked_brokers(text: &str) -> Result<&str> {
    let addresses = ClientConfig::new(text).brokers;
    let is_address = |address: &String| {
        let is_allowed = |c: char| c.is_alphanumeric() || ".-_:[]%".contains(c);
        let port = address.rsplit(':').next().unwrap_or_default();
        address.chars().all(is_allowed) && port.parse::<u16>().is_ok()
    };
    ensure!(
        !addresses.is_empty() && addresses.iter().all(is_address),
        "broker is missing or invalid: use HOST:PORT, and commas between several"
    );
    Ok(text)
}

/// The directory with the profiles of the user.
#[derive(Debug)]
pub struct Profiles(Option<PathBuf>);

impl Profiles {
    pub fn of_user() -> Self {
        let chosen = env::var_os("XDG_CONFIG_HOME").filter(|it| !it.is_empty());
        let base = chosen.map(PathBuf::from);
        let base = base.or_else(|| Some(env::home_dir()?.join(".config")));
        Self(base.map(|base| base.join("quipu")))
    }

    fn directory(&self) -> Result<&Path> {
        let directory = self.0.as_deref();
        directory.context("there is no directory for profiles: set HOME or XDG_CONFIG_HOME")
    }

    pub fn path(&self, name: &str) -> Result<PathBuf> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        ensure!(
            (1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_allowed),
            "the name of the profile is invalid: use 1 to {MAX_NAME_BYTES} letters, digits, '.', '_' and '-'"
        );
        Ok(self.directory()?.join(format!("{name}{EXTENSION}")))
    }

    /// Returns the names of all profiles, sorted.
    pub fn names(&self) -> Result<Vec<String>> {
        let directory = self.directory()?;
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let file = entry?.file_name();
            let name = file.to_str().and_then(|it| it.strip_suffix(EXTENSION));
            names.extend(name.map(str::to_owned));
        }
        names.sort();
        Ok(names)
    }

    fn existing_path(&self, name: &str) -> Result<PathBuf> {
        let path = self.path(name)?;
        ensure!(
            path.exists(),
            "profile {name} does not exist, because there is no file {}: `quipu profile list` shows the profiles",
            path.display()
        );
        Ok(path)
    }

    pub fn read(&self, name: &str) -> Result<Profile> {
        let path = self.existing_path(name)?;
        Profile::parse(&files::read(&path)?, self.directory()?)
            .with_context(|| format!("profile {name} in {}", path.display()))
    }

    pub fn create(&self, name: &str, profile: Profile) -> Result<()> {
        let path = self.path(name)?;
        profile.check()?;
        ensure!(
            !path.exists(),
            "profile {name} already exists: edit {}, or delete the profile first",
            path.display()
        );
        files::create(&path, &profile.into_text()?, Readers::Owner)
    }

    pub fn delete(&self, name: &str) -> Result<()> {
        let path = self.existing_path(name)?;
        ensure!(
            self.current()?.as_deref() != Some(name),
            "commands use profile {name}: first run `quipu profile use` with another name or with --none"
        );
        fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))
    }

    /// Returns the name of the profile that commands use by default.
    pub fn current(&self) -> Result<Option<String>> {
        // A service can have a home directory that it may not enter. It has no profiles then.
        let path = self.0.as_ref().map(|directory| directory.join(CURRENT));
        let Some(path) = path.filter(|path| path.symlink_metadata().is_ok()) else {
            return Ok(None);
        };
        let name = files::read(&path)?.trim().to_owned();
        match self.path(&name) {
            Ok(_) => Ok(Some(name)),
            Err(_) => Err(anyhow!(
                "{} does not contain the name of a profile: run `quipu profile use`",
                path.display()
            )),
        }
    }

    pub fn set_current(&self, name: Option<&str>) -> Result<()> {
        let path = self.directory()?.join(CURRENT);
        match name {
            Some(name) => files::replace(&path, &format!("{name}\n"), Readers::Owner),
            None => match fs::remove_file(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed.with_context(|| format!("cannot delete {}", path.display())),
            },
        }
    }
}
