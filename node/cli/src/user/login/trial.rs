//! `mesh login --test`: prints the result of the signer's rules for an account.

use mesh_api::sso::{Proof, TestRequest, TestVerdict, Tested};
use mesh_io::escape;
use mesh_proto::name::UserGroup;

use super::browser::BrowserLogin;
use super::signer::Signer;
use super::site::foreign;
use super::{LoginArgs, device};
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::print;

pub(super) async fn run(
    signer: &Signer,
    args: &LoginArgs,
    token: Option<String>,
    is_device: bool,
) -> Result<(), CliError> {
    let tested = match token.map(Proof::Token) {
        Some(proof) => signer.redeem(&TestRequest { proof }).await,
        None if is_device => device::login(signer, |proof| TestRequest { proof }).await,
        None => in_browser(signer, args).await,
    }?;
    let mut text = "claims that the rules use:\n".to_owned();
    for (name, value) in &tested.claims {
        let value = escape::line(value.as_deref().unwrap_or("missing"));
        text += &format!("  {}: {value}\n", foreign(name));
    }
    print(&format!(
        "{text}other claims: {}\n",
        foreign(&tested.other_claims)
    ))?;
    match &tested.verdict {
        TestVerdict::Accepted { name, groups } => {
            let groups = Vec::from_iter(groups.iter().map(UserGroup::as_str)).join(", ");
            let groups = if groups.is_empty() { "-" } else { &groups };
            print(&format!(
                "user: {name}\ngroups: {groups}\nthe signer of {} would accept this login; nothing was stored\n",
                signer.cluster
            ))
        }
        TestVerdict::Refused(why) => Err(failed(format!(
            "the signer of {} would refuse this login: {}",
            signer.cluster,
            foreign(why)
        ))),
    }
}

async fn in_browser(signer: &Signer, args: &LoginArgs) -> Result<Tested, CliError> {
    let mut browser = BrowserLogin::start(signer, args).await?;
    let result = match browser.proof().await {
        Ok(proof) => signer.redeem(&TestRequest { proof }).await,
        Err(error) => Err(error),
    };
    let outcome = match &result {
        Ok(_) => Ok((
            "The test has ended",
            "The terminal shows its result.".into(),
        )),
        Err(error) => Err(error.to_string()),
    };
    browser.end(outcome).await;
    result
}
