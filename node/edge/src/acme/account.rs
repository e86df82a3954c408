//! The account of an order, and its binding to an external account (RFC 8555, section 7.3.4).

use instant_acme::{Account, ExternalAccountKey, NewAccount};

use super::failure::AcmeFailure;
use super::order::OrderAttempt;
use super::state::StoredAccount;

impl OrderAttempt {
    pub(super) async fn open_account(&mut self) -> Result<Account, AcmeFailure> {
        let settings = &self.settings;
        let builder = Account::builder_with_http(Box::new(self.client.clone()));
        let mailto = settings
            .contact
            .as_ref()
            .map(|address| format!("mailto:{address}"));
        let contact = Vec::from_iter(mailto.as_deref());
        if let Some(stored) = &mut self.account {
            // The parser's message could quote the key.
            let credentials = serde_json::from_value(stored.credentials.clone()).map_err(|_| {
                AcmeFailure::refusal(
                    "acme/account.json in proxy.state_dir is damaged: remove it and restart",
                )
            })?;
            let account = builder.from_credentials(credentials).await?;
            // A rejected contact must not end an open order.
            if stored.contact != settings.contact && self.order.is_none() {
                account.update_contacts(&contact).await?;
                stored.contact.clone_from(&settings.contact);
            }
            return Ok(account);
        }
        // An order belongs to its account.
        self.order = None;
        let new = NewAccount {
            contact: &contact,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let binding = settings.binding.as_ref();
        let key = binding.map(|it| ExternalAccountKey::new(it.kid.clone(), &it.key));
        let (account, credentials) = builder
            .create(&new, settings.directory.clone(), key.as_ref())
            .await
            .map_err(|error| with_remedy(error.into(), binding.is_some()))?;
        self.account = Some(StoredAccount {
            directory: settings.directory.clone(),
            contact: settings.contact.clone(),
            eab_kid: binding.map(|it| it.kid.clone()),
            credentials: serde_json::to_value(credentials).map_err(AcmeFailure::refusal)?,
        });
        Ok(account)
    }

    /// A new binding replaces only an account that the authority refuses, because some bindings can be used only once.
    pub(super) fn needs_new_account(&self, failure: &AcmeFailure) -> bool {
        let both = self.account.as_ref().zip(self.settings.binding.as_ref());
        let has_new_binding = both.is_some_and(|(old, new)| old.eab_kid.as_ref() != Some(&new.kid));
        failure.problem.as_deref() == Some("accountDoesNotExist")
            || (has_new_binding && is_unauthorized(failure))
    }
}

fn is_unauthorized(failure: &AcmeFailure) -> bool {
    matches!(
        failure.problem.as_deref(),
        Some("unauthorized" | "externalAccountRequired")
    )
}

/// Names the keys to change, if the binding can be the cause of a failed registration.
fn with_remedy(failure: AcmeFailure, has_binding: bool) -> AcmeFailure {
    let problem = failure.problem.as_deref();
    let remedy = if has_binding && (is_unauthorized(&failure) || problem == Some("malformed")) {
        "check tls.eab_kid and tls.eab_key_file, which some authorities accept only once"
    } else if problem == Some("externalAccountRequired") {
        "set tls.eab_kid and tls.eab_key_file to the credentials from your authority"
    } else {
        return failure;
    };
    AcmeFailure::refusal(format!("{failure}; {remedy}"))
}
