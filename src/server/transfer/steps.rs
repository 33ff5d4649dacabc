//! The steps of an import, which are the requests that bring a tenant to the relay, and their encoding between the
//! command, the relay and other nodes.
//!
//! A body is a CBOR sequence (RFC 8742) with one array for each step: `[realm, action, id, offset, data, replace]`.

use bytes::Bytes;
use drover_engine::core::blocking::Problem;
use drover_engine::trueseal::blocking::runs;
use drover_storage::RealmId;
use drover_wire::cbor::{self, Reader, Writer};

/// The most data in one request, summed over its steps. A single step may use all of it.
pub(crate) const STEP_BYTES: usize = 256 << 10;

/// What a step does.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    /// Only checks that the tenant could be added. The step's data holds the tenant's entries for the directory of
    /// unique names, which take several steps if they are many. If the same import is run again, the data also holds
    /// records that show that an earlier run has added this tenant.
    Check,
    /// Takes the next part of the tenant's data.
    Receive,
    /// Carries the last part of the tenant's data, and adds the tenant.
    ///
    /// If the step's realm is the pseudo realm that names a run of `drover import --add`, there is no tenant. The data
    /// is then a [note](runs::Note) of that run's progress, which is stored.
    Add,
    /// Fetches the outcome of an `Add` with the same id that was still running when its request was answered.
    Wait,
    /// Releases the group ids in the step's data, so that the imported workspace can use them. The ids of a deleted
    /// workspace's groups are held by a *placeholder* realm. The node that imports the workspace sends this step to the
    /// node that owns the placeholder.
    Reclaim,
    /// Gives up a workspace whose import is unfinished. Only the route that deletes a workspace uses this.
    Abandon,
}

impl Action {
    /// The action's name in a body and in the audit log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Receive => "receive",
            Self::Add => "add",
            Self::Wait => "wait",
            Self::Reclaim => "reclaim",
            Self::Abandon => "abandon",
        }
    }

    /// Parses an action's name in a request body. Returns `None` for an unknown name, and for `abandon`, which a request
    /// may not ask for.
    fn named(name: &str) -> Option<Self> {
        let sent = [Self::Check, Self::Receive, Self::Add, Self::Wait, Self::Reclaim];
        sent.into_iter().find(|action| action.name() == name)
    }
}

/// One step of an import: an action on one tenant, with a part of that tenant's data.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Step {
    pub(crate) realm: String,
    pub(crate) action: Action,
    /// A random number that all steps of one import of a tenant share. It names the file that collects the data, and
    /// matches a `Wait` to its `Add`.
    pub(crate) id: u64,
    /// The position of `data` within the tenant's data. Earlier steps have brought the bytes before it, unless the
    /// import command shares the relay's data folder and has appended them directly to the `.part` file there.
    pub(crate) offset: u64,
    /// A part of the tenant's data, which is a series of length-prefixed archive chunks
    /// ([frames](drover_storage::archive::frames)).
    pub(crate) data: Bytes,
    /// Whether the import may replace a workspace that the receiving store already has under the name in `realm`.
    pub(crate) replace: bool,
}

/// How a step has ended; `None` if it is still running.
pub(crate) type Ended = Option<Result<(), Problem>>;

impl Step {
    pub(crate) fn new(realm: &RealmId, action: Action, data: impl Into<Bytes>) -> Self {
        Self {
            realm: realm.0.to_string(),
            action,
            id: 0,
            offset: 0,
            data: data.into(),
            replace: false,
        }
    }

    pub(crate) fn realm(&self) -> RealmId {
        RealmId(self.realm.as_str().into())
    }

    /// Whether this step stores a note of how far the import has come, instead of adding a tenant. A note comes last in
    /// its request, and runs only if all other steps have succeeded.
    pub(crate) fn is_note(&self) -> bool {
        self.action == Action::Add && runs::is_run(&self.realm)
    }

    /// The refusal to report if this step must not run, or `None` if it may. Only a note of the import's progress is
    /// withheld, when an `earlier` step has not succeeded, because it would record that step as done.
    pub(crate) fn withheld_after(&self, earlier: &[Ended]) -> Option<Ended> {
        let has_unsuccessful = || earlier.iter().any(|ended| *ended != Some(Ok(())));
        if self.is_note() && has_unsuccessful() {
            let problem = Problem::Refused("a step before it has not succeeded".into());
            return Some(Some(Err(problem)));
        }
        None
    }
}

/// The body for these steps.
pub(crate) fn encode(steps: &[Step]) -> Vec<u8> {
    let mut body = Vec::new();
    let mut writer = Writer::new(&mut body);
    for step in steps {
        writer.array(6).text(&step.realm).text(step.action.name());
        writer
            .uint(step.id)
            .uint(step.offset)
            .bytes(&step.data)
            .bool(step.replace);
    }
    body
}

/// Decodes the steps in a request from the import command. There must be at least one.
pub(crate) fn decode(body: &Bytes) -> Result<Vec<Step>, String> {
    let mut reader = Reader::new(body);
    let mut steps = Vec::new();
    while steps.is_empty() || !reader.rest().is_empty() {
        steps.push(read(&mut reader, body).map_err(|error| error.to_string())?);
    }
    Ok(steps)
}

/// Decodes the single step in a request from another node.
pub(crate) fn decode_one(body: &Bytes) -> Result<Step, String> {
    let steps: Result<[Step; 1], _> = decode(body)?.try_into();
    steps
        .map(|[step]| step)
        .map_err(|_| "there is more than one".into())
}

fn read(reader: &mut Reader<'_>, body: &Bytes) -> Result<Step, cbor::Error> {
    reader.array_of(6)?;
    Ok(Step {
        realm: reader.text()?.into(),
        action: Action::named(reader.text()?).ok_or(cbor::Error::WrongType)?,
        id: reader.uint()?,
        offset: reader.uint()?,
        data: body.slice_ref(reader.bytes()?),
        replace: reader.bool()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CBOR: &[u8] = b"\x86\x64ws:a\x63add\x07\x18\x18\x42\x00\xff\xf5";

    fn step(action: Action) -> Step {
        Step {
            id: 7,
            offset: 24,
            replace: true,
            ..Step::new(&RealmId("ws:a".into()), action, vec![0, 255])
        }
    }

    #[test]
    fn the_encoding_stays_as_other_releases_read_and_write_it() {
        let two = [step(Action::Add), step(Action::Add)];
        let body = Bytes::from(CBOR.repeat(2));
        assert_eq!(encode(&two), body);
        assert_eq!(decode(&body).unwrap(), two);
        assert!(decode_one(&body).is_err());
        assert_eq!(decode_one(&CBOR.into()).unwrap(), two[0]);
    }

    #[test]
    fn a_body_that_is_cut_or_extended_or_asks_to_abandon_is_refused() {
        let cut = (0..CBOR.len()).map(|end| CBOR[..end].to_vec());
        let others = [[CBOR, &[0]].concat(), encode(&[step(Action::Abandon)])];
        for body in cut.chain(others) {
            assert!(decode_one(&body.clone().into()).is_err(), "{body:?}");
        }
    }
}
