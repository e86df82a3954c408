//! The contents of the files below `acme` in `proxy.state_dir`. All times are in Unix seconds. Types that contain a key
//! do not implement `Debug`.
//!
//! The last release ignores unknown fields and files, so it can read this state after a rollback. New fields need a default.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use certs::Inspection;
use instant_acme::CertificateIdentifier;
use mesh_proto::wire::acme::CertificateVersion;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

use super::renewal::RenewalPlan;

/// The most accounts that are kept besides the last one.
const OTHER_ACCOUNTS_MAX: usize = 63;

/// `account.json`, with one account for each directory.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct AccountFile {
    #[serde(flatten)]
    last: StoredAccount,
    /// The most recently used one is first.
    #[serde(default)]
    others: Vec<StoredAccount>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredAccount {
    pub(super) directory: String,
    pub(super) contact: Option<String>,
    /// The external account to which it was bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) eab_kid: Option<String>,
    pub(super) credentials: serde_json::Value,
}

impl AccountFile {
    /// Returns the accounts of `before`, with `last` as that of its directory.
    pub(super) fn new(last: StoredAccount, before: Option<&Self>) -> Self {
        let others = before
            .into_iter()
            .flat_map(Self::accounts)
            .filter(|account| account.directory != last.directory)
            .take(OTHER_ACCOUNTS_MAX)
            .cloned()
            .collect();
        Self { last, others }
    }

    pub(super) fn get(&self, directory: &str) -> Option<&StoredAccount> {
        self.accounts()
            .find(|account| account.directory == directory)
    }

    fn accounts(&self) -> impl Iterator<Item = &StoredAccount> {
        std::iter::once(&self.last).chain(&self.others)
    }
}

/// `sites/NAME/certificate.json`. Key and chain are in PEM, and in one file so that they are replaced together.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CertificateFile {
    pub(super) directory: String,
    pub(super) key: String,
    pub(super) chain: String,
    /// For a renewal, the start of the name's first certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) first_issued_at: Option<i64>,
}

/// `sites/NAME/challenges.json`, which exists once a challenge has failed.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ChallengesFile {
    /// Determines the [choice](super::choice) of the next one.
    pub(super) failed: u32,
}

/// `sites/NAME/order.json`, which exists while an order can be resumed.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct OrderFile {
    pub(super) directory: String,
    pub(super) url: String,
    #[serde(default)]
    pub(super) created_at: i64,
    /// The serial number of the name's certificate when the order was created. With another one, the order is obsolete.
    pub(super) previous_serial: Option<String>,
    /// In PEM. It is stored with the new order, so that a crash cannot lose the key of a certificate.
    pub(super) prepared_key: Option<String>,
    /// Replaces `prepared_key` once the name is validated, so the authority may have issued a certificate for it.
    pub(super) key: Option<String>,
    /// The number of refused attempts to get that certificate or, without a key, to find the order.
    pub(super) refusals: u32,
}

/// `sites/NAME/wait.json`, which exists if the last attempt failed.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct WaitFile {
    pub(super) directory: String,
    /// The digest of the ACME settings of the failed attempt. Versions up to 0.4 store none.
    pub(super) settings: Option<String>,
    /// The number of refusals since the last certificate, without the early failures.
    pub(super) failures: u32,
    /// The number of refusals that were retried early. Earlier versions would wait for hours if `failures`
    /// included them.
    #[serde(default)]
    pub(super) early_failures: u32,
    /// The number of transient failures since the last refusal or certificate.
    #[serde(default)]
    pub(super) transient_failures: u32,
    /// How many of those attempts requested a new order.
    #[serde(default)]
    pub(super) new_orders: u32,
    /// Whether the authority did not get the answer to its challenge.
    #[serde(default)]
    pub(super) is_failed_challenge: bool,
    /// Whether a peer has failed since. The file then only keeps the counts of this proxy's account.
    #[serde(default)]
    pub(super) is_superseded: bool,
    pub(super) failed_at: i64,
    pub(super) until: i64,
    /// The end of the part of the wait that `Retry-After` or the limit of failed validations requires.
    #[serde(default)]
    pub(super) required_until: i64,
    /// The times of the last failed validations at this proxy, the latest first.
    #[serde(default)]
    pub(super) failed_validations: Vec<i64>,
    pub(super) error: String,
}

/// A certificate that matches its key and its name.
#[derive(Clone)]
pub(super) struct SiteCertificate {
    pub(super) file: CertificateFile,
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) serial: String,
    /// Its name in renewal information; `None` if it does not identify the key of its issuer.
    pub(super) id: Option<CertificateIdentifier<'static>>,
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    pub(super) renewal: RenewalPlan,
}

impl SiteCertificate {
    pub(super) fn version(&self) -> CertificateVersion {
        CertificateVersion {
            not_before: self.not_before,
            serial: self.serial.clone(),
        }
    }

    pub(super) fn first_issued_at(&self) -> i64 {
        self.file.first_issued_at.unwrap_or(self.not_before)
    }

    pub(super) fn parse(file: CertificateFile, name: &str) -> Result<Self> {
        let chain = CertificateDer::pem_slice_iter(file.chain.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| anyhow::Error::msg(certs::describe_pem_error(&error)))?;
        let key = PrivateKeyDer::from_pem_slice(file.key.as_bytes())
            .ok()
            .context("it has no key")?;
        let certified = CertifiedKey::from_der(chain, key, &certs::provider())?;
        let der = certified.end_entity_cert()?;
        let leaf = Inspection::from_der(der)?;
        ensure!(
            leaf.dns.iter().any(|dns| dns.eq_ignore_ascii_case(name)),
            "it is not for {name}"
        );
        Ok(Self {
            file,
            id: CertificateIdentifier::try_from(der).ok(),
            certified: Arc::new(certified),
            serial: leaf.serial,
            not_before: leaf.not_before,
            not_after: leaf.not_after,
            renewal: RenewalPlan::new(leaf.not_before, leaf.not_after),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};
    use time::OffsetDateTime;

    use super::*;

    /// Returns `certificate.json` of version 0.1.0 for `a.test`, valid for the first 90 days of 1970.
    pub(in crate::acme) fn certificate_json(directory: &str) -> Value {
        let mut params = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
        params.not_before = OffsetDateTime::UNIX_EPOCH;
        params.not_after = OffsetDateTime::UNIX_EPOCH + time::Duration::days(90);
        params.serial_number = Some(vec![0x87, 0x65].into());
        params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![0xfb, 0xff]);
        params.use_authority_key_identifier_extension = true;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let chain = params.self_signed(&key).unwrap().pem();
        json!({ "directory": directory, "key": key.serialize_pem(), "chain": chain })
    }

    fn account_json(directory: &str, id: &str) -> Value {
        let credentials = json!({ "id": id, "key_pkcs8": "AAAA", "directory": directory });
        json!({ "directory": directory, "contact": "ops@example.com", "credentials": credentials })
    }

    /// Reads a file, and asserts that it would be written with all its fields unchanged.
    fn reopen<T: Serialize + DeserializeOwned>(released: &Value) -> T {
        let file: T = serde_json::from_str(&released.to_string()).unwrap();
        let written = serde_json::to_value(&file).unwrap();
        for (field, value) in released.as_object().unwrap() {
            assert_eq!(&written[field], value, "{field}");
        }
        file
    }

    #[test]
    fn files_of_the_first_release_are_read_and_written_whole() {
        let accounts: AccountFile = reopen(&account_json("ca", "1"));
        assert_eq!(accounts.get("ca").unwrap().credentials["id"], "1");
        let certificate = SiteCertificate::parse(reopen(&certificate_json("ca")), "a.test");
        // The serial number has a leading zero in DER.
        assert_eq!(certificate.unwrap().id.unwrap().to_string(), "-_8.AIdl");
        let wait: WaitFile = reopen(&json!({
            "directory": "ca", "failures": 2, "failed_at": 100, "until": 7300, "error": "no DNS",
        }));
        assert_eq!((wait.transient_failures, wait.new_orders), (0, 0));
    }

    #[test]
    fn orders_and_waits_of_version_0_3_are_read_and_written_whole() {
        let _: OrderFile = reopen(&json!({
            "directory": "ca", "url": "order", "created_at": 90, "previous_serial": "8765", "key": "key", "refusals": 1,
        }));
        let wait: WaitFile = reopen(&json!({
            "directory": "ca", "failures": 1, "transient_failures": 2, "new_orders": 1, "is_failed_challenge": true,
            "failed_at": 100, "until": 3700, "error": "no DNS",
        }));
        assert_eq!((wait.early_failures, wait.is_superseded), (0, false));
    }

    #[test]
    fn names_on_demand_of_version_0_4_are_read_and_written_whole() {
        let [renewed, failed] = [
            include_str!("fixtures/v0_4/certificate.json"),
            include_str!("fixtures/v0_4/wait.json"),
        ]
        .map(|text| serde_json::from_str::<Value>(text).unwrap());
        let certificate = SiteCertificate::parse(reopen(&renewed), "laptop.site.test").unwrap();
        assert!(certificate.first_issued_at() < certificate.not_before);
        assert_eq!(reopen::<WaitFile>(&failed).early_failures, 1);
    }

    #[test]
    fn bound_accounts_and_failed_challenges_of_version_0_5_are_read_and_written_whole() {
        let json = |text| serde_json::from_str::<Value>(text).unwrap();
        let accounts: AccountFile = reopen(&json(include_str!("fixtures/v0_5/account.json")));
        assert_eq!(accounts.last.eab_kid.as_deref(), Some("k1"));
        let order: OrderFile = reopen(&json(include_str!("fixtures/v0_5/order.json")));
        assert!(order.prepared_key.is_some());
        let wait: WaitFile = reopen(&json(include_str!("fixtures/v0_5/wait.json")));
        assert_eq!(wait.failed_validations, [wait.failed_at]);
        let challenges: ChallengesFile =
            reopen(&json(include_str!("fixtures/v0_5/challenges.json")));
        assert_eq!(challenges.failed, 1);
    }

    #[test]
    fn each_directory_keeps_its_account() {
        let mut file = None;
        for (directory, id) in [("staging", "1"), ("production", "2"), ("production", "3")] {
            let account = reopen(&account_json(directory, id));
            file = Some(AccountFile::new(account, file.as_ref()));
        }
        let mut expected = account_json("production", "3");
        expected["others"] = json!([account_json("staging", "1")]);
        assert_eq!(serde_json::to_value(&file).unwrap(), expected);
        let file: AccountFile = reopen(&expected);
        assert_eq!(file.get("staging").unwrap().credentials["id"], "1");
        assert!(file.get("another").is_none());
    }
}
