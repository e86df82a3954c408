//! Email addresses in place of the names of users.

use mesh_api::admin_api::{Person, PersonQuery};
use mesh_proto::name::NodeName;

use super::{AdminClient, ClientError, with_query};
use crate::terminal::error::CliError;
use crate::terminal::print::remark;

/// Splits a text that begins with `ADDRESS` or `user:ADDRESS` into the address and the rest.
pub(crate) fn address_in(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_start();
    let text = text.strip_prefix("user:").unwrap_or(text);
    let end = text.find(|it: char| it == ',' || it.is_whitespace());
    let (address, rest) = text.split_at(end.unwrap_or(text.len()));
    let (local, domain) = address.split_once('@')?;
    // Any other text would get a name too, and deny no one.
    let is_plain = !address.contains([':', '*', '<', '>', '"']) && !domain.contains('@');
    (is_plain && !local.is_empty() && !domain.is_empty()).then_some((address, rest))
}

impl AdminClient {
    /// Requests and prints the name that single sign-on gives the person with this address.
    pub(crate) async fn person(&self, address: &str) -> Result<NodeName, CliError> {
        let query = PersonQuery {
            address: address.to_owned(),
        };
        let path = with_query("/api/v1/person", &query);
        let why = match self.get::<Person>(&path).await {
            Ok(Person { name }) => {
                remark(&format!("{address} is user:{name}\n"));
                return Ok(name);
            }
            Err(ClientError::Refused { reason, .. }) => reason,
            Err(error) => return Err(error.into()),
        };
        Err(CliError::Failed(format!(
            "cannot derive the name of {address}: {why}; write the name instead, which the signer logs with the address at each login"
        )))
    }

    /// Replaces an address at the start of a principal or a deny entry with `user:NAME`.
    pub(crate) async fn resolve_address(&self, text: &str) -> Result<String, CliError> {
        match address_in(text) {
            Some((address, rest)) => Ok(format!("user:{}{rest}", self.person(address).await?)),
            None => Ok(text.to_owned()),
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    person_address,
    ["user:a@a.test,group:ops", " é@a.test issued-before T"],
    |text: &str| {
        if let Some((address, rest)) = address_in(text) {
            assert!(text.ends_with(&format!("{address}{rest}")));
            assert_eq!(address.matches('@').count(), 1);
            assert_eq!(address_in(address), Some((address, "")));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_address_names_a_person() {
        for (text, expected) in [
            ("o'neil+x@a.test", Some(("o'neil+x@a.test", ""))),
            (
                "user:a_b@a.test,group:ops",
                Some(("a_b@a.test", ",group:ops")),
            ),
            (
                " a@a.test issued-before T",
                Some(("a@a.test", " issued-before T")),
            ),
            ("user:bob", None),
            ("@staff", None),
            ("*@a.test", None),
            ("agent:a@a.test", None),
            ("mailto:a@a.test", None),
            ("a@a.test;b@a.test", None),
        ] {
            assert_eq!(address_in(text), expected, "{text}");
        }
    }
}
