//! Checks a BLOB frame against its session, and hands it to [`objects`](crate::weald::objects).

use crate::core::effects::Effects;
use crate::core::event::ConnId;
use crate::weald::Weald;
use crate::weald::connection::{Gate, Waiting};
use crate::weald::limits::CHAIN_PER_MINUTE;
use crate::weald::objects::blob::task::Task;
use crate::weald::objects::blob::{multipart, object, task};
use crate::weald::objects::retention::{Kind, RetentionRequest};
use bytes::Bytes;
use drover_storage::blob::UploadId;
use drover_wire::id::GroupId;
use drover_wire::weald::blob::Request;
use drover_wire::weald::error::{Code, Refusal};

/// The group that a BLOB request names, if any.
fn group_of<'a>(request: &'a Request<'_>) -> Option<&'a GroupId> {
    match request {
        Request::Put { group, .. }
        | Request::Get { group, .. }
        | Request::List { group, .. }
        | Request::Quota { group }
        | Request::Position { group } => Some(group),
        Request::Control(control) => Some(&control.group),
        Request::Manifest(manifest) => Some(&manifest.group),
        Request::Policy(policy) => Some(&policy.group),
        Request::Destruction(destruction) => Some(&destruction.group),
        Request::Resolution(resolution) => Some(&resolution.group),
        _ => None,
    }
}

impl Weald {
    /// Handles a BLOB frame: queues a retention request, or passes an object request to [`Weald::object_request`].
    pub(crate) fn blob(
        &mut self,
        conn: ConnId,
        payload: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let request = Request::decode(payload)?;
        let writes = matches!(request.form(), 1 | 3..=9 | 11);
        if writes && !self.passes(conn, &[Gate::Writable, Gate::Granted], message, fx) {
            return Ok(());
        }
        if !self.has_names(conn, self.uncached(group_of(&request)), message, fx) {
            return Ok(());
        }
        let (group, kind) = match request {
            Request::Control(control) => (control.group, Kind::Control(control)),
            Request::Manifest(manifest) => (manifest.group, Kind::Manifest(manifest)),
            Request::Policy(policy) => (policy.group, Kind::Policy(policy)),
            Request::Destruction(destruction) => (destruction.group, Kind::Destruction(destruction)),
            Request::Resolution(resolution) => (resolution.group, Kind::Resolution(resolution)),
            Request::Position { group } => (group, Kind::Position),
            other => return self.object_request(conn, other, fx),
        };
        let group_idx = self.authorize(conn, &group).map_err(|refusal| match kind {
            // For controls and resolutions, the error does not reveal why the group was refused.
            Kind::Control(_) | Kind::Resolution(_) => Code::WriterNotInAccessSet.into(),
            _ => refusal,
        })?;
        self.charge_chain(conn)?;
        let realm = self.log.groups[group_idx].realm;
        let origin = self.env.origin(conn);
        let session = self.session(conn);
        let (session, device) = session
            .and_then(|s| s.device.map(|device| (s, device)))
            .ok_or(Code::WriterNotInAccessSet)?;
        session.waiting = Waiting::Working;
        let pending = RetentionRequest {
            origin,
            group,
            device,
            kind,
        };
        self.enqueue(realm, Box::new(pending), fx);
        Ok(())
    }

    /// Charges the device's per-minute budget for retention requests. The refusal does not state the limit.
    pub(crate) fn charge_chain(&mut self, conn: ConnId) -> Result<(), Refusal> {
        let wall_ms = self.env.now.wall_ms;
        let bound = self.session(conn).and_then(|s| Some((s.realm?, s.device_idx)));
        let device = bound.and_then(|(realm, device)| self.realms.get_mut(realm)?.devices.get_mut(device));
        if let Some(device) = device {
            if !device.chain.fits(wall_ms, 1, CHAIN_PER_MINUTE) {
                return Err(Refusal::plain(Code::RateLimited).after(60));
            }
            device.chain.add(wall_ms, 1);
        }
        Ok(())
    }

    /// A BLOB request about objects; the other forms are in [`retention`](crate::weald::objects::retention).
    pub(crate) fn object_request(
        &mut self,
        conn: ConnId,
        request: Request<'_>,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let session = self.session(conn).ok_or(Code::WriterNotInAccessSet)?;
        let (realm_idx, entry) = session
            .realm
            .zip(session.entry)
            .ok_or(Code::WriterNotInAccessSet)?;
        let client = object::Client {
            conn,
            entry,
            device: session.device_idx,
        };
        if let Request::Put { group, .. }
        | Request::Get { group, .. }
        | Request::List { group, .. }
        | Request::Quota { group } = &request
        {
            self.authorize(conn, group)?;
        }
        let is_abort = matches!(request, Request::MultipartAbort { .. });
        if is_abort {
            self.charge_chain(conn)?;
        }
        let blobs = self.env.directory.blobs().ok_or(Code::Backpressure)?;
        let upload = |session: &[u8]| {
            session
                .try_into()
                .map(UploadId)
                .map_err(|_| Code::MalformedHeader)
        };
        let step: task::Step = match request {
            Request::Put {
                group,
                hash,
                ciphertext_bytes,
                ..
            } => Box::new(move |cx| object::put(cx, (group, hash), ciphertext_bytes)),
            Request::Get { group, hash, .. } => Box::new(move |cx| object::get(cx, client, (group, hash))),
            Request::List { group, .. } => Box::new(move |cx| object::list(cx, group)),
            Request::Quota { .. } => Box::new(object::quota),
            Request::MultipartPart {
                session,
                part_number,
                part_bytes,
            } => multipart::part(upload(session)?, part_number, part_bytes),
            Request::MultipartComplete { session, parts } => {
                multipart::complete(upload(session)?, parts.iter().map(|part| part.0).collect())
            }
            Request::MultipartAbort { session } => multipart::abort(upload(session)?),
            _ => return Err(Code::MalformedHeader.into()),
        };
        let realm = self.realms.get_mut(realm_idx).ok_or(Code::Backpressure)?;
        if !is_abort {
            client.budget(realm)?.request(self.env.now.wall_ms)?;
        }
        let origin = self.env.origin(conn);
        let task = Task::new(realm, blobs, origin.into());
        self.begin_operation(conn, realm_idx, task.at(step), fx);
        Ok(())
    }
}
