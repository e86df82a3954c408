//! The deny list of a cluster: a set of records that nodes merge by union, without a leader, an order or a clock.
//!
//! | record | made by | effect |
//! |---|---|---|
//! | [`Record::Unsigned`] | any proxy | denies, but never a proxy of the cluster |
//! | [`Statement::Deny`] in a [`Record::Signed`] | the key of the CA | denies anyone |
//! | [`Statement::Lift`] in a [`Record::Signed`] | the key of the CA | ends the denials whose ids it names |
//!
//! Each id is a hash of its record's content, so no record can take the place of another.
//!
//! Two nodes merge their lists in an *exchange*. Each sends its [`Summary`], which has a digest for each *bucket* of
//! records, and then the records of the buckets that differ. An exchange is needed only if their [`Digests`] differ.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The most unsigned denials that a list accepts. A deny file has room for about 100,000 of the shortest entries.
pub const UNSIGNED_MAX: usize = 200_000;

/// The most signed records that a list accepts.
pub const SIGNED_MAX: usize = 16_384;

/// The most ids in one lifting, so that it fits into a certificate.
pub const LIFTED_MAX: usize = 500;

/// The longest origin of a denial, in bytes.
pub const ORIGIN_BYTES_MAX: usize = 200;

/// The number of buckets for each kind of record. Those of the signed records come first.
const BUCKETS: u16 = 256;

/// The hash of a record's content.
pub type RecordId = u128;

/// One entry of the list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denial {
    /// A line in the syntax of `tls.deny`.
    pub entry: String,
    /// Random, so that no earlier lifting names this denial. It is 0 for a line of a file, so that a stale file cannot
    /// undo a lifting.
    pub nonce: u64,
    /// Who has made it, where and when. Only a signature proves that.
    pub origin: String,
}

impl Denial {
    /// Creates a denial. Shortens `origin`, and replaces the characters that a comment in a deny file should not have.
    #[must_use]
    pub fn new(entry: String, nonce: u64, origin: &str) -> Self {
        let plain = |character| if is_plain(character) { character } else { '?' };
        Self {
            entry,
            nonce,
            origin: origin.chars().map(plain).take(ORIGIN_BYTES_MAX).collect(),
        }
    }

    /// Returns the id by which a lifting names it without a signature. The origin does not count.
    #[must_use]
    pub fn id(&self, hash: impl Fn(&[u8]) -> u128) -> RecordId {
        hash(format!("denial {} {}", self.nonce, self.entry).as_bytes())
    }

    /// Like [`Self::id`], with a signature. The ids differ because anyone can make an unsigned copy of a signed denial,
    /// and an operator who lifts that copy must not admit a revoked proxy.
    #[must_use]
    pub fn signed_id(&self, hash: impl Fn(&[u8]) -> u128) -> RecordId {
        hash(format!("signed denial {} {}", self.nonce, self.entry).as_bytes())
    }

    fn has_plain_origin(&self) -> bool {
        self.origin.len() <= ORIGIN_BYTES_MAX && self.origin.chars().all(is_plain)
    }
}

fn is_plain(character: char) -> bool {
    matches!(character, ' '..='~') && character != '#'
}

/// What the key of the CA signs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Statement {
    /// A denial that also counts against proxies.
    Deny(Denial),
    /// The ids of the denials that end.
    Lift(Vec<RecordId>),
}

/// A record, as nodes send and save it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A denial that any proxy can make.
    Unsigned(Denial),
    /// A [`Statement`] with its signature, in the form that [`Rules::read`] takes.
    Signed(Vec<u8>),
}

impl Record {
    /// Returns the narrowest scope that has it.
    #[must_use]
    pub fn scope(&self) -> Scope {
        match self {
            Self::Unsigned(_) => Scope::All,
            Self::Signed(_) => Scope::Signed,
        }
    }
}

/// The cryptography and the syntax on which a list depends.
pub trait Rules {
    /// A cryptographic hash.
    fn hash(&self, bytes: &[u8]) -> u128;

    /// Whether `entry` is in its canonical form, and may be denied without a signature.
    fn allows_unsigned(&self, entry: &str) -> bool;

    /// Parses a signed record of this cluster, without checking its signature. The id depends only on the signed bytes.
    fn read(&self, signed: &[u8]) -> Option<(RecordId, Statement)>;

    /// Whether a current CA of the cluster has made the signature.
    fn is_trusted(&self, signed: &[u8]) -> bool;
}

/// Why a list has not taken a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// It is malformed, or needs a signature.
    #[error("it is not a valid record of this cluster")]
    Invalid,
    /// See [`Rules::is_trusted`].
    #[error("no CA in tls.ca has signed it")]
    Untrusted,
    /// The list has the most records of its kind.
    #[error("the deny list is full: lift entries with `mesh certs deny --remove`")]
    Full,
}

/// The records that two nodes exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// For agents and tunnels.
    Signed,
    /// For proxies and the signer.
    All,
}

/// The digests of a whole list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Digests {
    /// Of the signed records, or 0 if there are none.
    pub signed: u128,
    /// Of the unsigned denials, or 0. `None` for [`Scope::Signed`].
    pub unsigned: Option<u128>,
}

impl Digests {
    /// Whether an exchange could change nothing.
    #[must_use]
    pub fn matches(self, other: Self) -> bool {
        let unsigned = self.unsigned.zip(other.unsigned);
        self.signed == other.signed && unsigned.is_none_or(|(own, other)| own == other)
    }
}

/// The digest of each bucket that has records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The kinds of records that the sender takes and sends.
    pub scope: Scope,
    /// By the number of the bucket.
    pub buckets: BTreeMap<u16, u128>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct UnsignedRecord {
    denial: Denial,
    /// The number of unsigned denials that this copy of the list has taken before.
    arrival: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SignedRecord {
    bytes: Vec<u8>,
    statement: Statement,
}

/// One node's copy of the list.
///
/// It never has a denial that one of its liftings names, so a lifting frees room. Only a lifting, or the removal of the
/// CA that has signed a record, takes anything away.
#[derive(Debug, Clone, Default)]
pub struct DenialList {
    unsigned: BTreeMap<RecordId, UnsignedRecord>,
    arrivals: u64,
    signed: BTreeMap<RecordId, SignedRecord>,
    lifted: BTreeSet<RecordId>,
    digests: BTreeMap<u16, u128>,
    /// The buckets whose entry in `digests` is outdated.
    changed: BTreeSet<u16>,
}

impl DenialList {
    /// Adds a record. Returns whether it is new, and not lifted.
    ///
    /// # Errors
    /// The list is unchanged after an error.
    pub fn insert(&mut self, record: Record, rules: &dyn Rules) -> Result<bool, RecordError> {
        match record {
            Record::Unsigned(denial) => self.insert_unsigned(denial, UNSIGNED_MAX, rules),
            Record::Signed(bytes) => self.insert_signed(bytes, SIGNED_MAX, rules),
        }
    }

    /// Like [`Self::insert`], for a record that this node has accepted before. If its CA is gone, a denial counts as
    /// unsigned, and a lifting is dropped.
    ///
    /// The limits do not apply: a stolen proxy could otherwise fill the list, so that a restart drops a saved denial.
    pub fn restore(&mut self, record: Record, rules: &dyn Rules) -> bool {
        let denial = match record {
            Record::Unsigned(denial) => denial,
            Record::Signed(bytes) => {
                let statement = rules.read(&bytes);
                match (self.insert_signed(bytes, usize::MAX, rules), statement) {
                    (Err(RecordError::Untrusted), Some((_, Statement::Deny(denial)))) => denial,
                    (inserted, _) => return inserted == Ok(true),
                }
            }
        };
        self.insert_unsigned(denial, usize::MAX, rules) == Ok(true)
    }

    /// Checks the signed records again, after the CAs have changed.
    pub fn check_signatures(&mut self, rules: &dyn Rules) {
        self.lifted.clear();
        self.changed.extend(0..BUCKETS);
        for record in std::mem::take(&mut self.signed).into_values() {
            self.restore(Record::Signed(record.bytes), rules);
        }
    }

    fn insert_unsigned(
        &mut self,
        denial: Denial,
        limit: usize,
        rules: &dyn Rules,
    ) -> Result<bool, RecordError> {
        let id = denial.id(|bytes| rules.hash(bytes));
        if self.lifted.contains(&id) || self.unsigned.contains_key(&id) {
            return Ok(false);
        }
        if !denial.has_plain_origin() || !rules.allows_unsigned(&denial.entry) {
            return Err(RecordError::Invalid);
        }
        if self.unsigned.len() >= limit {
            return Err(RecordError::Full);
        }
        let arrival = self.arrivals;
        self.arrivals += 1;
        self.unsigned.insert(id, UnsignedRecord { denial, arrival });
        self.changed.insert(BUCKETS + bucket_of(id));
        Ok(true)
    }

    fn insert_signed(
        &mut self,
        bytes: Vec<u8>,
        limit: usize,
        rules: &dyn Rules,
    ) -> Result<bool, RecordError> {
        let (id, statement) = rules.read(&bytes).ok_or(RecordError::Invalid)?;
        if self.signed.contains_key(&id) || is_lifted(&statement, &self.lifted, rules) {
            return Ok(false);
        }
        if !rules.is_trusted(&bytes) {
            return Err(RecordError::Untrusted);
        }
        if self.signed.len() >= limit && !self.frees_signed_room(&statement, rules) {
            return Err(RecordError::Full);
        }
        if let Statement::Lift(ids) = &statement {
            self.lift(ids, rules);
        }
        self.signed.insert(id, SignedRecord { bytes, statement });
        self.changed.insert(bucket_of(id));
        Ok(true)
    }

    /// Whether it lifts a signed denial, whose place it can take in a full list.
    fn frees_signed_room(&self, statement: &Statement, rules: &dyn Rules) -> bool {
        let Statement::Lift(ids) = statement else {
            return false;
        };
        self.signed_denials()
            .any(|denial| ids.contains(&denial.signed_id(|bytes| rules.hash(bytes))))
    }

    fn lift(&mut self, ids: &[RecordId], rules: &dyn Rules) {
        self.lifted.extend(ids);
        for id in ids {
            if self.unsigned.remove(id).is_some() {
                self.changed.insert(BUCKETS + bucket_of(*id));
            }
        }
        self.signed.retain(|id, record| {
            let is_lifted = is_lifted(&record.statement, &self.lifted, rules);
            self.changed.extend(is_lifted.then(|| bucket_of(*id)));
            !is_lifted
        });
    }

    /// Returns the denials that count against anyone.
    pub fn signed_denials(&self) -> impl Iterator<Item = &Denial> {
        self.signed
            .values()
            .filter_map(|record| match &record.statement {
                Statement::Deny(denial) => Some(denial),
                Statement::Lift(_) => None,
            })
    }

    /// Returns the denials that must not count against a proxy of the cluster.
    pub fn unsigned_denials(&self) -> impl Iterator<Item = &Denial> {
        self.unsigned.values().map(|record| &record.denial)
    }

    /// Returns the signed records in the form of [`Record::Signed`].
    pub fn signed_records(&self) -> impl Iterator<Item = &[u8]> {
        self.signed.values().map(|record| &record.bytes[..])
    }

    /// Returns all records in the order in which they get room in a limited store.
    ///
    /// Signed denials come first, the shortest first, because a sender can pad them. Unsigned denials follow by their
    /// age, so that a flood displaces none. Liftings come last: without them, a node only denies too much.
    #[must_use]
    pub fn records_by_importance(&self) -> Vec<Record> {
        let (mut denials, liftings): (Vec<_>, Vec<_>) = (self.signed.values())
            .partition(|record| matches!(record.statement, Statement::Deny(_)));
        denials.sort_by_key(|record| record.bytes.len());
        let mut unsigned: Vec<_> = self.unsigned.values().collect();
        unsigned.sort_unstable_by_key(|record| record.arrival);

        let of_signed = |record: &SignedRecord| Record::Signed(record.bytes.clone());
        let of_unsigned = |record: &UnsignedRecord| Record::Unsigned(record.denial.clone());
        (denials.into_iter().map(of_signed))
            .chain(unsigned.into_iter().map(of_unsigned))
            .chain(liftings.into_iter().map(of_signed))
            .collect()
    }

    /// Whether a lifting names this id.
    #[must_use]
    pub fn is_lifted(&self, id: RecordId) -> bool {
        self.lifted.contains(&id)
    }

    /// Whether there is no room for one kind of record.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.unsigned.len() >= UNSIGNED_MAX || self.signed.len() >= SIGNED_MAX
    }

    /// Returns the digests. The cost depends on the buckets that have changed since the last call.
    pub fn digests(&mut self, scope: Scope, rules: &dyn Rules) -> Digests {
        self.update_digests(rules);
        let of_kind = |first: u16| {
            let buckets = self.digests.range(first..first + BUCKETS);
            digest_of(buckets.map(|(_, digest)| digest), rules).unwrap_or_default()
        };
        Digests {
            signed: of_kind(0),
            unsigned: (scope == Scope::All).then(|| of_kind(BUCKETS)),
        }
    }

    /// Returns the first message of an exchange.
    pub fn summary(&mut self, scope: Scope, rules: &dyn Rules) -> Summary {
        self.update_digests(rules);
        let buckets = self.digests.range(..bucket_count(scope));
        Summary {
            scope,
            buckets: buckets.map(|(bucket, digest)| (*bucket, *digest)).collect(),
        }
    }

    /// Returns the buckets in which the sender of `theirs` may lack records, within its scope and `scope`. Those with
    /// liftings come first, because they can make room for the others.
    pub fn buckets_to_send(
        &mut self,
        theirs: &Summary,
        scope: Scope,
        rules: &dyn Rules,
    ) -> Vec<u16> {
        let own = self.summary(scope.min(theirs.scope), rules).buckets;
        own.into_iter()
            .filter(|(bucket, digest)| theirs.buckets.get(bucket) != Some(digest))
            .map(|(bucket, _)| bucket)
            .collect()
    }

    /// Returns the records of a bucket.
    #[must_use]
    pub fn bucket(&self, bucket: u16) -> Vec<Record> {
        let ids = ids_of(bucket);
        if bucket < BUCKETS {
            let records = self.signed.range(ids).map(|(_, record)| &record.bytes);
            records.cloned().map(Record::Signed).collect()
        } else {
            let denials = self.unsigned.range(ids).map(|(_, record)| &record.denial);
            denials.cloned().map(Record::Unsigned).collect()
        }
    }

    fn update_digests(&mut self, rules: &dyn Rules) {
        for bucket in std::mem::take(&mut self.changed) {
            let ids = ids_of(bucket);
            let digest = if bucket < BUCKETS {
                digest_of(self.signed.range(ids).map(|(id, _)| id), rules)
            } else {
                digest_of(self.unsigned.range(ids).map(|(id, _)| id), rules)
            };
            match digest {
                Some(digest) => self.digests.insert(bucket, digest),
                None => self.digests.remove(&bucket),
            };
        }
    }
}

fn is_lifted(statement: &Statement, lifted: &BTreeSet<RecordId>, rules: &dyn Rules) -> bool {
    matches!(statement, Statement::Deny(denial) if lifted.contains(&denial.signed_id(|bytes| rules.hash(bytes))))
}

fn bucket_count(scope: Scope) -> u16 {
    match scope {
        Scope::Signed => BUCKETS,
        Scope::All => 2 * BUCKETS,
    }
}

fn bucket_of(id: RecordId) -> u16 {
    id.to_be_bytes()[0].into()
}

fn ids_of(bucket: u16) -> RangeInclusive<RecordId> {
    let first = u128::from(bucket % BUCKETS) << 120;
    first..=first | (u128::MAX >> 8)
}

/// Hashes the values, instead of adding them up: a stolen proxy could otherwise choose records that cancel a denial out.
fn digest_of<'a>(values: impl Iterator<Item = &'a u128>, rules: &dyn Rules) -> Option<u128> {
    let bytes: Vec<u8> = values.flat_map(|value| value.to_be_bytes()).collect();
    (!bytes.is_empty()).then(|| rules.hash(&bytes))
}
