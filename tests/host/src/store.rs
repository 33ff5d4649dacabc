//! A store, mostly the real embedded one, behind a wrapper that can fail requests, hide records and count calls.

use drover_engine::core::{Answer, Request};
use drover_storage::control::Names;
use drover_storage::embedded::Embedded;
use drover_storage::ids::Job;
use drover_storage::stream::Part;
use drover_storage::{RealmId, StoreError};
use std::assert_matches;
use std::collections::{HashMap, HashSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;

/// The kinds of store request, for selecting faults, delays and counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Append,
    /// A stream's head, or a page of its index.
    Index,
    Read,
    ReadSeqs,
    Usage,
    Load,
    Get,
    Commit,
    Claim,
    Lookup,
    /// The list of all workspaces.
    Workspaces,
    /// The list of one workspace's groups.
    Groups,
    /// A page of the list of streams or of partitions.
    Listing,
    /// A read of the id files.
    IdSearch,
    /// A change to the id files.
    IdWrite,
    /// Hashing a one-time code. It is not a store request, but can be delayed like one.
    Code,
}

/// How a request fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It fails without effect.
    NotCommitted,
    /// The outcome is reported as unknown, and the request had no effect.
    UnknownLost,
    /// The outcome is reported as unknown, and the request took effect.
    UnknownKept,
}

/// What becomes of the process after a failed write.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Process {
    Survives,
    /// Every later request fails too, as after a crash.
    Dies,
}

#[derive(Default)]
struct Plan {
    next: HashMap<Kind, VecDeque<Fault>>,
    down: HashMap<Kind, Fault>,
    calls: HashMap<Kind, usize>,
    hidden: HashSet<u64>,
    /// A fault for one write, and how many writes precede it.
    nth_write: Option<(usize, Fault)>,
    /// Whether every request after that write fails too, as after a crash.
    dies: bool,
    dead: bool,
    /// What happens to one realm's part of the next append.
    part: Option<(RealmId, Fault)>,
    index_entries: usize,
    /// The number of records in all successful appends.
    appended_records: usize,
    /// The bytes of the records in each append.
    append_sizes: Vec<usize>,
    directory_changes: usize,
}

/// A store and the faults planned for it.
pub struct Store {
    pub inner: Arc<dyn drover_storage::Store>,
    plan: Mutex<Plan>,
}

impl Store {
    pub fn open(folder: &Path) -> Self {
        Self::over(Embedded::open(folder).expect("a new store opens"))
    }

    pub fn over(inner: impl drover_storage::Store + 'static) -> Self {
        Self {
            inner: Arc::new(inner),
            plan: Mutex::default(),
        }
    }

    fn plan(&self) -> MutexGuard<'_, Plan> {
        self.plan.lock().expect("the lock is not poisoned")
    }

    /// The next request of this kind fails like this; several queue up.
    pub fn fail_next(&self, kind: Kind, fault: Fault) {
        self.plan().next.entry(kind).or_default().push_back(fault);
    }

    /// Every request of these kinds fails until [`Store::up`].
    pub fn down(&self, kinds: &[Kind], fault: Fault) {
        let mut plan = self.plan();
        for &kind in kinds {
            plan.down.insert(kind, fault);
        }
    }

    pub fn up(&self) {
        let mut plan = self.plan();
        plan.down.clear();
        (plan.nth_write, plan.dies, plan.dead) = (None, false, false);
    }

    /// Fails the write that follows `skip` others. [`Store::up`] clears the fault.
    pub fn fail_write(&self, skip: usize, fault: Fault, process: Process) {
        let mut plan = self.plan();
        plan.nth_write = Some((skip, fault));
        plan.dies = process == Process::Dies;
    }

    /// Whether the fault planned by [`Store::fail_write`] has occurred.
    pub fn has_failed(&self) -> bool {
        self.plan().nth_write.is_none()
    }

    /// Omits these records from reads by number, as if they had been compacted away.
    pub fn hide(&self, seqs: impl IntoIterator<Item = u64>) {
        self.plan().hidden.extend(seqs);
    }

    pub fn calls(&self, kind: Kind) -> usize {
        self.plan().calls.get(&kind).copied().unwrap_or_default()
    }

    /// Records in all successful appends.
    pub fn appended_records(&self) -> usize {
        self.plan().appended_records
    }

    /// The bytes of the records in each append since the start, or since [`Store::forget_append_sizes`].
    pub fn append_sizes(&self) -> Vec<usize> {
        self.plan().append_sizes.clone()
    }

    pub fn forget_append_sizes(&self) {
        self.plan().append_sizes.clear();
    }

    fn fault(&self, kind: Kind) -> Option<Fault> {
        let mut plan = self.plan();
        *plan.calls.entry(kind).or_default() += 1;
        if plan.dead {
            return Some(Fault::UnknownLost);
        }
        if matches!(kind, Kind::Commit | Kind::Claim | Kind::Append) {
            match plan.nth_write {
                Some((0, fault)) => {
                    (plan.nth_write, plan.dead) = (None, plan.dies);
                    return Some(fault);
                }
                Some((skip, fault)) => plan.nth_write = Some((skip - 1, fault)),
                None => {}
            }
        }
        let next = plan.next.get_mut(&kind).and_then(VecDeque::pop_front);
        next.or_else(|| plan.down.get(&kind).copied())
    }
}

/// Timeout for the store's threads, so that a hang fails the test.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);

impl Kind {
    pub fn of(request: &Request) -> Self {
        match request {
            Request::Append(_) => Self::Append,
            Request::Head(_) | Request::Take(..) | Request::Index { .. } => Self::Index,
            Request::Read { .. } => Self::Read,
            Request::ReadSeqs { .. } => Self::ReadSeqs,
            Request::Usage(_) => Self::Usage,
            Request::Load(_) | Request::Scan { .. } => Self::Load,
            Request::Get(..) => Self::Get,
            Request::Commit(..) => Self::Commit,
            Request::Claim(..) => Self::Claim,
            Request::Lookup(_) => Self::Lookup,
            Request::Names(Names::Realms) => Self::Workspaces,
            Request::Names(_) => Self::Groups,
            Request::Streams { .. } | Request::Partitions { .. } => Self::Listing,
            Request::Ids(task) if matches!(task.job(), Job::Open(_) | Job::Find(_)) => Self::IdSearch,
            Request::Ids(_) => Self::IdWrite,
            other => panic!("{other:?} needs a kind"),
        }
    }
}

impl Fault {
    fn error(self) -> StoreError {
        match self {
            Self::NotCommitted => StoreError::NotCommitted,
            Self::UnknownLost | Self::UnknownKept => StoreError::Unknown,
        }
    }
}

impl Store {
    /// Only this realm's part of the next append fails.
    pub fn fail_part(&self, realm: &RealmId, fault: Fault) {
        self.plan().part = Some((realm.clone(), fault));
    }

    /// Index entries read so far.
    pub fn index_entries(&self) -> usize {
        self.plan().index_entries
    }

    /// The changes of the directory that commits have asked for. On a database, each takes two conditional writes.
    pub fn directory_changes(&self) -> usize {
        self.plan().directory_changes
    }

    /// Runs a request to its end, with the fault that is planned for it.
    pub fn run(&self, mut request: Request) -> Answer {
        let kind = Kind::of(&request);
        let fault = self.fault(kind);
        match request {
            Request::Append(parts) => return self.append(parts, fault),
            Request::ReadSeqs { ref mut seqs, .. } => seqs.retain(|seq| !self.plan().hidden.contains(seq)),
            Request::Commit(_, _, ref batch) => self.plan().directory_changes += batch.directory.len(),
            _ => {}
        }
        let Some(fault) = fault else {
            return self.ask(request);
        };
        if fault == Fault::UnknownKept {
            self.ask(request);
        }
        let error = fault.error();
        match kind {
            Kind::Index => Answer::Index(Err(error)),
            Kind::Read | Kind::ReadSeqs => Answer::Read(Err(error)),
            Kind::Usage => Answer::Usage(Err(error)),
            Kind::Load => Answer::Load(Err(error)),
            Kind::Get => Answer::Get(Err(error)),
            Kind::Commit => Answer::Commit(Err(error)),
            Kind::Claim => Answer::Claim(Err(error)),
            Kind::Lookup => Answer::Lookup(Err(error)),
            Kind::Workspaces | Kind::Groups => Answer::Names(Err(error)),
            Kind::Append | Kind::Listing | Kind::Code | Kind::IdSearch | Kind::IdWrite => {
                panic!("{kind:?} cannot be made to fail here")
            }
        }
    }

    fn append(&self, mut parts: Vec<Part>, fault: Option<Fault>) -> Answer {
        let records = parts.iter().flat_map(|part| &part.appends);
        self.plan()
            .append_sizes
            .push(records.map(|record| record.bytes.len()).sum());

        let planned = self.plan().part.take();
        let fault_of = |part: &Part| match &planned {
            Some((realm, fault)) if *realm == part.realm => Some(*fault),
            _ => fault,
        };
        let outcomes = parts
            .iter()
            .map(|part| fault_of(part).map_or(Ok(()), |fault| Err(fault.error())))
            .collect();
        parts.retain(|part| matches!(fault_of(part), None | Some(Fault::UnknownKept)));
        self.plan().appended_records += parts.iter().map(|part| part.appends.len()).sum::<usize>();
        let written = self.ask(Request::Append(parts));
        assert_matches!(written, Answer::Append(all) if all.iter().all(Result::is_ok));
        Answer::Append(outcomes)
    }

    fn ask(&self, request: Request) -> Answer {
        let (done, answer) = mpsc::channel();
        request.submit(&*self.inner, move |answer| drop(done.send(answer)));
        let answer = answer.recv_timeout(STORE_TIMEOUT).expect("the store answers");
        if let Answer::Index(Ok(entries)) = &answer {
            self.plan().index_entries += entries.len();
        }
        answer
    }
}
