//! The course of a login by single sign-on, and the logins that it may replace.

use std::path::Path;

use certs::ssh::SshKey;
use certs::{Credentials, Csr, Identity, KeyKind, Kind, format_utc};
use mesh_api::sso::{BODY_BYTES_MAX, FinishRequest, Finished, Proof};
use mesh_config::join::JoinFile;
use mesh_io::clock::WallClock;
use mesh_proto::name::Cluster;
use mesh_user::LoginEnd;

use super::address::LoginAddress;
use super::browser::BrowserLogin;
use super::signer::Signer;
use super::site::foreign;
use super::{Admission, LoginArgs, connect, device, read_valid, report, ssh_agent, trial};
use crate::client::identity::{self, Login, Logins, SsoOptions};
use crate::terminal::error::{CliError, failed};
use crate::terminal::input::read_input;
use crate::terminal::print::remark;
use crate::terminal::program::PROGRAM;

/// The longest token. The rest of a request is for the key.
const TOKEN_BYTES_MAX: usize = BODY_BYTES_MAX / 2;

/// A login that has found its signer.
struct SsoLogin<'a> {
    logins: &'a Logins,
    signer: Signer,
    address: LoginAddress,
    options: SsoOptions,
    key: Csr,
    ssh_key: SshKey,
}

/// A login that has succeeded.
struct Stored {
    login: Login,
    credentials: Credentials,
    admission: Admission,
}

pub(super) async fn login(args: &LoginArgs, logins: &Logins) -> Result<(), CliError> {
    let token = args.token_file.as_deref().map(read_token).transpose()?;
    let login = SsoLogin::prepare(args, logins).await?;
    if args.test {
        return Box::pin(trial::run(&login.signer, args, token, login.options.device)).await;
    }
    let stored = if let Some(token) = token {
        login.redeem(Proof::Token(token)).await
    } else if login.options.device {
        let finished = device::login(&login.signer, |proof| login.request(proof)).await?;
        login.store(finished).await
    } else {
        login.in_browser(args).await
    }?;
    report(&stored.login, stored.admission).await
}

impl<'a> SsoLogin<'a> {
    async fn prepare(args: &LoginArgs, logins: &'a Logins) -> Result<Self, CliError> {
        let mut options = match &args.file {
            Some(address) => SsoOptions {
                address: address.to_string_lossy().into_owned(),
                device: false,
                proxies: Vec::new(),
            },
            None => remembered(logins, args.token_file.is_some())?,
        };
        let address: LoginAddress = options
            .address
            .parse()
            .map_err(|why| CliError::Usage(format!("the address is invalid: {why}")))?;
        options.address = address.to_string();
        options.device |= args.device;
        if identity::names_proxies(&args.proxy) {
            options.proxies = identity::proxies(&args.proxy)?;
        }
        // Fails before the person has logged in, if the result could not be stored.
        if !args.test {
            drop(logins.write().await?);
        }

        let mut known = logins.all()?;
        known.retain(|login| {
            login
                .sso_options()
                .is_some_and(|it| it.address == options.address)
        });
        let known: Vec<_> = known.into_iter().map(|login| login.cluster).collect();
        let signer = Signer::find(&address, args.ca, &known, logins).await?;
        if let Some(login) = logins.of(&signer.cluster).filter(|_| !args.test) {
            check_replaceable(&login)?;
        }
        Ok(Self {
            logins,
            key: new_key(&signer.cluster)?,
            ssh_key: SshKey::generate().map_err(failed)?,
            signer,
            address,
            options,
        })
    }

    async fn in_browser(&self, args: &LoginArgs) -> Result<Stored, CliError> {
        let mut browser = BrowserLogin::start(&self.signer, args).await?;
        let result = async { self.redeem(browser.proof().await?).await }.await;
        let outcome = match &result {
            Ok(Stored { credentials, .. }) => Ok((
                "You are logged in",
                format!(
                    "You are {} in {}, until {}.",
                    credentials.identity().name,
                    self.signer.cluster,
                    format_utc(credentials.not_after())
                ),
            )),
            Err(error) => Err(error.to_string()),
        };
        browser.end(outcome).await;
        if result.is_err() && !args.switch_account {
            remark(
                "note: if the browser is signed in to the wrong account, add --switch-account\n",
            );
        }
        result
    }

    fn request(&self, proof: Proof) -> FinishRequest {
        FinishRequest {
            request: self.key.csr_pem().to_owned(),
            proof,
            ssh_key: Some(self.ssh_key.public().to_string()),
        }
    }

    async fn redeem(&self, proof: Proof) -> Result<Stored, CliError> {
        let finished = self.signer.redeem(&self.request(proof)).await?;
        self.store(finished).await
    }

    async fn store(&self, finished: Finished) -> Result<Stored, CliError> {
        let cluster = &self.signer.cluster;
        let ssh_certificate = finished.ssh_certificate.clone();
        let (file, credentials) = self.check(finished).map_err(|why| {
            CliError::Failed(format!(
                "cannot use the answer of the signer of {cluster}: {}",
                foreign(&why)
            ))
        })?;
        let admission = Box::pin(connect(&file, &credentials)).await?;
        if let Admission::Rejected(why) = &admission {
            return Err(CliError::Failed(format!(
                "no proxy of {cluster} accepts the new certificate ({}): ask the operator to read the logs of the proxies",
                foreign(why)
            )));
        }

        if let Some(previous) = self.logins.of(cluster) {
            ssh_agent::remove_key(&previous).await;
        }
        let writer = self.logins.write().await?;
        let login = writer.login(cluster);
        check_replaceable(&login)?;
        // The authority that has verified the signer must still be the stored one.
        if let Ok((stored, _)) = login.read()
            && Some(&stored.ca) != self.signer.stored_ca.as_ref()
            && stored.ca != file.ca
        {
            return Err(CliError::Failed(format!(
                "another process has changed the login to {cluster} meanwhile: run the command again"
            )));
        }
        let ssh = ssh_certificate.as_deref().map(|it| (&self.ssh_key, it));
        writer.store(
            &file,
            &credentials,
            None,
            Some(&self.to_remember(&login)),
            ssh,
        )?;
        writer.select(&login)?;
        Ok(Stored {
            login,
            credentials,
            admission,
        })
    }

    fn check(&self, finished: Finished) -> Result<(JoinFile, Credentials), String> {
        if let Some(certificate) = &finished.ssh_certificate
            && !self.ssh_key.public().is_subject_of(certificate)
        {
            return Err("its ssh certificate is not for the key of this login".into());
        }
        let named = Some(&self.options.proxies).filter(|list| !list.is_empty());
        let proxies = identity::proxies(named.unwrap_or(&finished.proxies))
            .map_err(|error| format!("its list of proxies is invalid: {error}"))?;
        let key = self.key.key_pem().to_owned();
        let file = JoinFile::new(proxies, finished.ca, finished.certificate, key);
        let [ca, cert, key] = [&file.ca, &file.cert, &file.key].map(String::as_bytes);
        let credentials =
            Credentials::from_pem(ca, cert, key).map_err(|error| error.to_string())?;
        // Otherwise the signer of one cluster could replace the login to another.
        let identity = credentials.identity();
        if identity.cluster != self.signer.cluster
            || identity.kind != Kind::User
            || !credentials.terms().is_sso
        {
            return Err(format!(
                "the certificate of {identity} is not one of its single sign-on"
            ));
        }
        let clock = WallClock::system();
        if credentials.check_time(clock.tls_time()).is_err() {
            return Err(format!(
                "the certificate is valid from {} until {}: check this host's clock, which shows {}",
                format_utc(credentials.not_before()),
                format_utc(credentials.not_after()),
                format_utc(clock.unix_time())
            ));
        }
        Ok((file, credentials))
    }

    /// Any server can relay a login to the real signer. Only a host of the cluster's domain therefore replaces the
    /// remembered address.
    fn to_remember(&self, login: &Login) -> SsoOptions {
        let (address, cluster) = (&self.address, &login.cluster);
        match login.sso_options() {
            Some(known) if known.address != self.options.address && !address.is_within(cluster) => {
                remark(&format!(
                    "note: `{PROGRAM} login` continues to use {}, because {address} is not within the cluster's domain; to change that, run `{PROGRAM} logout {cluster}` first\n",
                    known.address
                ));
                known
            }
            Some(_) | None => self.options.clone(),
        }
    }
}

/// The options of the selected login.
fn remembered(logins: &Logins, has_token: bool) -> Result<SsoOptions, CliError> {
    let login = logins.current()?;
    let Some((options, login)) = login.and_then(|login| Some((login.sso_options()?, login))) else {
        return Err(CliError::Usage(format!(
            "no login by single sign-on is selected: run `{PROGRAM} login ADDRESS` or `{PROGRAM} login FILE`, or see `{PROGRAM} login --list`"
        )));
    };
    let stored = login.read().ok();
    let end = stored.as_ref().and_then(|(_, stored)| LoginEnd::of(stored));
    match end.filter(|end| end.is_of_job() && !has_token) {
        Some(end) => Err(CliError::Usage(format!(
            "the login to {} is that of a job: {}",
            login.cluster,
            end.remedy()
        ))),
        None => Ok(options),
    }
}

/// The key of a login by file may be the only copy. Any other login can be repeated.
fn check_replaceable(login: &Login) -> Result<(), CliError> {
    match read_valid(login).filter(|(_, stored)| !stored.terms().is_sso) {
        Some((_, stored)) => Err(CliError::Usage(format!(
            "already logged in to {cluster} as {}, with a key whose only copy may be {}: copy that file if you still need it (--identity accepts the copy), and run `{PROGRAM} logout {cluster}` first",
            stored.identity().name,
            login.path().display(),
            cluster = login.cluster
        ))),
        None => Ok(()),
    }
}

fn new_key(cluster: &Cluster) -> Result<Csr, CliError> {
    let identity = Identity {
        cluster: cluster.clone(),
        kind: Kind::User,
        // The signer chooses the name.
        name: "sso".parse().map_err(failed)?,
    };
    Csr::generate(identity, &[], &[], KeyKind::default()).map_err(failed)
}

fn read_token(path: &Path) -> Result<String, CliError> {
    let (name, text) = read_input(path)?;
    let token = text.trim();
    if (1..=TOKEN_BYTES_MAX).contains(&token.len()) && token.bytes().all(|it| it.is_ascii_graphic())
    {
        return Ok(token.to_owned());
    }
    Err(CliError::Usage(format!(
        "{} does not contain one token: write only the platform's ID token into it",
        name.display()
    )))
}
