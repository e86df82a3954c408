//! A running node's copy of the [cluster's deny list](mesh_proto::denials), together with its own `tls.deny`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use data_encoding::BASE64;
use http::StatusCode;
use mesh_api::admin_api::{ListedDenial, ListedDenials, Problem, ProblemKind};
use mesh_config::{DenyEntry, DenyList, InvalidDenyEntry, SharedDenials};
use mesh_io::changes::Changes;
use mesh_io::live::Live;
use mesh_proto::denials::{Denial, DenialList, Record, RecordError, Rules as _, Scope, Statement};
use mesh_proto::name::Cluster;
use mesh_proto::wire::denials::{DenialStatus, DenialStorage};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::rules::{Authorities, ClusterRules, id_of};
use crate::log_target;
use crate::observe::problems::listed;

/// How long a request waits for the disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(8);

/// A record is not in force, or a restart would lose it.
#[derive(Debug, thiserror::Error)]
pub enum AddEntryError {
    #[error("invalid entry: {0}")]
    Invalid(#[from] InvalidDenyEntry),
    #[error(
        "only the key of the CA can deny a proxy: run `mesh certs deny` of this version on a host with ca.key"
    )]
    NeedsSignature,
    #[error(
        "an agent takes only the denials of proxies: send the entry to a proxy, or add it to the file of tls.deny here"
    )]
    AtAgent,
    #[error("the record is refused: {0}")]
    Refused(#[from] RecordError),
    #[error("the change is in force, but a restart of this node would lose it: {0}")]
    Unsaved(String),
}

impl AddEntryError {
    /// The status of [`Self::Unsaved`].
    pub const UNSAVED_STATUS: StatusCode = StatusCode::INSUFFICIENT_STORAGE;

    pub fn status(&self) -> StatusCode {
        match self {
            Self::AtAgent | Self::Refused(RecordError::Full) => StatusCode::CONFLICT,
            Self::Invalid(_) | Self::NeedsSignature | Self::Refused(_) => StatusCode::BAD_REQUEST,
            Self::Unsaved(_) => Self::UNSAVED_STATUS,
        }
    }
}

/// How a node takes part in the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DenialRole {
    /// It adds the lines of its `tls.deny` to the list, with this origin.
    Proxy(String),
    Signer,
    /// Also a tunnel. It exchanges only signed records.
    Agent,
}

type Enforcer = Box<dyn Fn(Arc<DenyList>) + Send + Sync>;

/// The denials that a node enforces.
///
/// Records apply whatever the disk does. A change takes two steps, so that a batch costs one rebuild: it is made in the
/// `State`, and `commit` then passes the list in force to the node, and announces it in [`Self::status`]. The
/// lock is held meanwhile, so that a concurrent reload cannot drop an entry.
///
/// `exchange.rs` merges the list with those of other nodes, and `storage.rs` saves it.
pub struct Denials {
    pub(super) role: DenialRole,
    pub(super) state: Mutex<State>,
    /// Describes the list in force.
    pub status: Live<DenialStatus>,
    /// Notified when there is something to save.
    pub(super) unsaved: Changes,
    /// Notified after each attempt to save.
    pub(super) writes: Changes,
    /// Cancelled when the saved records are in force, or cannot be read.
    pub(super) loaded: CancellationToken,
    enforcer: OnceLock<Enforcer>,
}

pub(super) struct State {
    pub(super) list: DenialList,
    pub(super) rules: ClusterRules,
    /// The lines of `tls.deny`.
    local: Arc<DenyList>,
    /// See [`Denials::inherit`].
    inherited: BTreeSet<DenyEntry>,
    /// The entries of `list` and `inherited` at the last commit.
    shared: Option<Arc<SharedDenials>>,
    /// Whether `list` has changed since then.
    pub(super) is_changed: bool,
    /// Counts the commits that have changed the list.
    pub(super) version: u64,
    pub(super) saved_version: u64,
    pub(super) save_error: Option<String>,
    /// Whether the log has `save_error`.
    pub(super) has_reported: bool,
    /// Why the saved list could not be read, until another node has sent its own.
    pub(super) loss: Option<String>,
}

impl fmt::Debug for Denials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Denials").finish_non_exhaustive()
    }
}

impl Denials {
    /// Creates the list of `cluster`, with what `local` brings. Call [`Self::enforce_with`] next.
    pub fn new(
        role: DenialRole,
        cluster: Cluster,
        authorities: Authorities,
        local: Arc<DenyList>,
    ) -> Arc<Self> {
        let mut state = State {
            list: DenialList::default(),
            rules: ClusterRules {
                cluster,
                authorities,
            },
            local: Arc::default(),
            inherited: BTreeSet::new(),
            shared: None,
            is_changed: false,
            version: 0,
            saved_version: 0,
            save_error: None,
            has_reported: false,
            loss: None,
        };
        state.set_local(local, &role);
        Arc::new(Self {
            role,
            state: Mutex::new(state),
            status: Live::new(DenialStatus::default()),
            unsaved: Changes::default(),
            writes: Changes::default(),
            loaded: CancellationToken::new(),
            enforcer: OnceLock::new(),
        })
    }

    /// Sets the function that puts each new list into the node's config. It must not call this value.
    pub fn enforce_with(&self, enforcer: impl Fn(Arc<DenyList>) + Send + Sync + 'static) {
        self.enforcer.get_or_init(|| Box::new(enforcer));
        self.commit();
    }

    /// Returns the records that this node exchanges.
    pub fn scope(&self) -> Scope {
        match self.role {
            DenialRole::Proxy(_) | DenialRole::Signer => Scope::All,
            DenialRole::Agent => Scope::Signed,
        }
    }

    /// Applies a reload, and passes the list in force to `enforce`. `local` is `tls.deny`, if it was read again.
    pub fn reload(
        &self,
        local: Option<Arc<DenyList>>,
        authorities: Option<Authorities>,
        enforce: impl FnOnce(Arc<DenyList>),
    ) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(new) = authorities.filter(|new| !new.is_same(&state.rules.authorities)) {
            state.rules.authorities = new;
            state.list.check_signatures(&state.rules);
            state.is_changed = true;
        }
        if let Some(local) = local {
            state.set_local(local, &self.role);
        }
        self.rebuild(state);
        enforce(state.in_force());
        self.announce(state);
    }

    /// Adds entries that another proxy has sent as lines. Those that need a signature have no effect.
    pub fn add_lines(&self, entries: &BTreeSet<DenyEntry>, origin: &str) {
        self.state.lock().add_lines(entries, origin);
        self.commit();
    }

    /// Like [`Self::add_lines`], for the entries in a snapshot that version 0.6.0 has saved. Those about proxies keep
    /// applying at this node, until a lifting names them.
    pub fn inherit(&self, mut entries: BTreeSet<DenyEntry>) {
        let mut state = self.state.lock();
        state.add_lines(&entries, "a saved snapshot");
        entries.retain(|entry| entry.may_cover_proxy_of(&state.rules.cluster));
        state.is_changed |= !entries.is_empty();
        state.inherited = entries;
        drop(state);
        self.commit();
    }

    /// Whether a lifting names the denial that a line with this entry makes.
    pub fn is_line_lifted(&self, entry: &DenyEntry) -> bool {
        self.state.lock().list.is_lifted(id_of(entry, 0))
    }

    /// Adds unsigned denials on behalf of `who`, and signed records. Waits until they are saved. `nonce` is random.
    ///
    /// # Errors
    /// After an invalid entry, nothing has changed. After other errors, the earlier records are in force.
    pub async fn add(
        &self,
        entries: &[String],
        signed: Vec<Vec<u8>>,
        who: &str,
        origin: &str,
        nonce: u64,
    ) -> Result<(), AddEntryError> {
        let cluster = self.state.lock().rules.cluster.clone();
        let mut records: Vec<Record> = signed.into_iter().map(Record::Signed).collect();
        for text in entries {
            let entry = DenyEntry::parse(text, &cluster)?;
            if self.role == DenialRole::Agent {
                return Err(AddEntryError::AtAgent);
            }
            if entry.names_proxy_of(&cluster) {
                return Err(AddEntryError::NeedsSignature);
            }
            let denial = Denial::new(entry.to_string(), nonce.max(1), origin);
            records.push(Record::Unsigned(denial));
        }
        let inserted = records.into_iter().try_for_each(|record| {
            let mut state = self.state.lock();
            let change = state.describe(&record);
            if state.insert(record)? {
                let (action, entry) = change;
                tracing::info!(target: "audit", %who, action, entry, "changed the cluster's deny list");
            }
            Ok::<_, RecordError>(())
        });
        self.commit();
        inserted?;
        self.saved().await.map_err(AddEntryError::Unsaved)
    }

    /// Waits until the list of now is saved, or cannot be.
    async fn saved(&self) -> Result<(), String> {
        let version = self.state.lock().version;
        let decided = self.writes.first_error(|| {
            let state = self.state.lock();
            let has_failed = state.loss.is_some() || state.save_error.is_some();
            if state.saved_version < version && !has_failed {
                return Ok(());
            }
            let obstacle = state.obstacle().filter(|_| state.saved_version < version);
            Err(obstacle.map_or(Ok(()), |why| Err(why.to_owned())))
        });
        let hung = |_| Err(format!("its disk has not responded for {SAVE_TIMEOUT:?}"));
        let decided = tokio::time::timeout(SAVE_TIMEOUT, decided).await;
        decided.unwrap_or_else(hung)
    }

    /// Enforces and announces the changes of the state.
    pub(super) fn commit(&self) {
        let mut state = self.state.lock();
        if self.rebuild(&mut state)
            && let Some(enforce) = self.enforcer.get()
        {
            enforce(state.in_force());
        }
        self.announce(&mut state);
    }

    /// Parses the entries after a change. Returns whether there was one.
    fn rebuild(&self, state: &mut State) -> bool {
        if !std::mem::take(&mut state.is_changed) {
            return false;
        }
        let list = &state.list;
        state
            .inherited
            .retain(|entry| !list.is_lifted(id_of(entry, 0)));
        let cluster = &state.rules.cluster;
        let parse = |denial: &Denial| DenyEntry::parse(&denial.entry, cluster).ok();
        let signed = state.list.signed_denials().filter_map(parse);
        let signed = signed.chain(state.inherited.iter().cloned()).collect();
        let unsigned = state.list.unsigned_denials().filter_map(parse).collect();
        state.shared = Some(Arc::new(SharedDenials {
            cluster: cluster.clone(),
            signed,
            unsigned,
        }));
        state.version += 1;
        self.unsaved.notify();
        true
    }

    pub(super) fn announce(&self, state: &mut State) {
        let status = DenialStatus {
            storage: state.storage(),
            digests: state.list.digests(self.scope(), &state.rules),
        };
        // An uncommitted change is not in force yet.
        if !state.is_changed && *self.status.now() != status {
            self.status.replace(status);
        }
    }

    /// Returns the denials in a scope, sorted by their entries.
    pub fn listed(&self, scope: Scope) -> ListedDenials {
        let state = self.state.lock();
        let signed = state.list.signed_denials().map(|denial| (denial, true));
        let unsigned = state.list.unsigned_denials().map(|denial| (denial, false));
        let mut denials: Vec<ListedDenial> = signed
            .chain(unsigned.take_while(|_| scope == Scope::All))
            .map(|(denial, is_signed)| ListedDenial {
                entry: denial.entry.clone(),
                nonce: denial.nonce.to_string(),
                origin: denial.origin.clone(),
                is_signed,
            })
            .collect();
        let signed = state.list.signed_records();
        let signed = signed.map(|record| BASE64.encode(record)).collect();
        let cluster = state.rules.cluster.to_string();
        drop(state);
        denials.sort_by(|one, other| one.entry.cmp(&other.entry));
        ListedDenials {
            cluster,
            denials,
            signed,
        }
    }

    /// Returns the signed records, as a join file carries them.
    pub fn signed_records(&self) -> Vec<Vec<u8>> {
        let state = self.state.lock();
        state.list.signed_records().map(<[u8]>::to_vec).collect()
    }

    /// Returns the problems of the list and of its storage.
    pub fn problems(&self) -> Vec<Problem> {
        let state = self.state.lock();
        let mut problems = Vec::new();
        if let Some(why) = &state.loss {
            problems.push(Problem::new(
                ProblemKind::DenialsUnsaved,
                format!("the saved deny list is lost, and no other node has sent its own yet: {why}"),
                "start another proxy or the signer; to do without the list, move that file away with `mv` and restart this node",
            ));
        } else if let Some(why) = state.obstacle() {
            problems.push(Problem::new(
                ProblemKind::DenialsUnsaved,
                format!("the deny list is only in memory, so a restart would lose it until another node sends it: {why}"),
                "repair the disk, or give the node a writable state_dir",
            ));
        }
        if state.list.is_full() {
            problems.push(Problem::new(
                ProblemKind::DenyListsDiffer,
                "the deny list is full, so new denials do not spread".into(),
                "lift entries with `mesh certs deny --remove`; until then, write new ones into tls.deny at each proxy",
            ));
        }
        if matches!(self.role, DenialRole::Proxy(_))
            && let Some(lines) = listed(&state.local_only())
        {
            problems.push(Problem::new(
                ProblemKind::DenyListsDiffer,
                format!("these entries apply only at this proxy, because they are lifted or need a signature: {lines}"),
                "spread each with `mesh certs deny ENTRY` on a host with the CA key, or delete it from tls.deny and lift it with --remove",
            ));
        }
        problems
    }
}

impl State {
    pub(super) fn insert(&mut self, record: Record) -> Result<bool, RecordError> {
        let is_new = self.list.insert(record, &self.rules)?;
        self.is_changed |= is_new;
        Ok(is_new)
    }

    /// Returns the action and the entry for the audit log.
    fn describe(&self, record: &Record) -> (&'static str, String) {
        match record {
            Record::Unsigned(denial) => ("deny", denial.entry.clone()),
            Record::Signed(bytes) => match self.rules.read(bytes) {
                Some((_, Statement::Deny(denial))) => ("deny", denial.entry),
                Some((_, Statement::Lift(ids))) => ("lift", format!("{} denials", ids.len())),
                None => ("deny", String::new()),
            },
        }
    }

    fn set_local(&mut self, local: Arc<DenyList>, role: &DenialRole) {
        for record in &local.signed_records {
            // A join file may be from before a rotation of the CA.
            let _ = self.insert(Record::Signed(record.clone()));
        }
        if let DenialRole::Proxy(origin) = role {
            self.add_lines(&local.entries, origin);
            let deleted = self.local.entries.difference(&local.entries);
            let remaining: Vec<&DenyEntry> =
                deleted.filter(|entry| self.is_shared(entry)).collect();
            if let Some(entries) = listed(&remaining) {
                tracing::warn!(target: log_target::REVOCATION, entries, "lines were deleted from tls.deny, but the cluster's list still denies them; lift them with `mesh certs deny --remove`");
            }
        }
        self.local = local;
    }

    fn add_lines(&mut self, entries: &BTreeSet<DenyEntry>, origin: &str) {
        for entry in entries {
            // `Denials::problems` reports a full list, and the lines that need a signature.
            let _ = self.insert(Record::Unsigned(Denial::new(entry.to_string(), 0, origin)));
        }
    }

    fn is_shared(&self, entry: &DenyEntry) -> bool {
        let shared = self.shared.as_ref();
        shared
            .is_some_and(|shared| shared.signed.contains(entry) || shared.unsigned.contains(entry))
    }

    /// Returns the entries that apply here, and that other proxies do not receive.
    fn local_only(&self) -> Vec<&DenyEntry> {
        let signed: BTreeSet<&str> = self
            .list
            .signed_denials()
            .map(|denial| &*denial.entry)
            .collect();
        let is_local = |entry: &&DenyEntry| {
            if entry.names_proxy_of(&self.rules.cluster) {
                !signed.contains(&*entry.to_string())
            } else {
                !self.is_shared(entry)
            }
        };
        let entries = self.local.entries.union(&self.inherited);
        entries.filter(is_local).collect()
    }

    fn in_force(&self) -> Arc<DenyList> {
        if self.shared.is_none() {
            return self.local.clone();
        }
        Arc::new(DenyList {
            shared: self.shared.clone(),
            ..DenyList::clone(&self.local)
        })
    }

    /// Returns why the list is not saved. That is no fault while the node's own files have all of it.
    pub(super) fn obstacle(&self) -> Option<&str> {
        let why = self.loss.as_ref().or(self.save_error.as_ref())?;
        let is_configured =
            |record: &[u8]| self.local.signed_records.iter().any(|own| own == record);
        let is_in_files = self.list.signed_records().all(is_configured)
            && (self.shared.as_ref())
                .is_none_or(|shared| shared.unsigned.is_subset(&self.local.entries));
        (!is_in_files).then_some(why)
    }

    fn storage(&self) -> DenialStorage {
        if self.loss.is_some() {
            DenialStorage::Lost
        } else if self.obstacle().is_some() {
            DenialStorage::Unsaved
        } else if self.saved_version < self.version && self.save_error.is_none() {
            DenialStorage::Saving
        } else {
            DenialStorage::Saved
        }
    }
}
