//! INVITE: checks and dispatches invite administration (docs/protocol/invites.md). Only an authorizer of the current
//! access set may create, list, revoke or refresh invites; any device may ask whether it is one. With
//! `Directory::set_bare_refresh`, every member may refresh.

use crate::core::effects::Effects;
use crate::core::event::ConnId;
use crate::weald::Weald;
use crate::weald::context::origin::Origin;
use crate::weald::control::create_invite::Creation;
use crate::weald::control::invites::{invite_answer, list, refresh_answer};
use crate::weald::control::refresh_bundle::Refresh;
use crate::weald::control::revoke_invite::Revocation;
use crate::weald::ids::RealmIdx;
use crate::weald::limits::RECORD_INLINE_BYTES;
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::{Invite, InviteState};
use bytes::Bytes;
use drover_wire::id::{EntryHash, GroupId, PublicKey, Token};
use drover_wire::weald::error::{Code, Refusal};
use drover_wire::weald::invite::{BUNDLE_BYTES_MAX, Record};
use drover_wire::weald::invite_admin::{RefreshAnswer, Request, Response};

impl Weald {
    pub(crate) fn invite(
        &mut self,
        conn: ConnId,
        body: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let request = Request::decode(body)?;
        let (wall_ms, origin) = (self.env.now.wall_ms, self.env.origin(conn));
        let session = self.session(conn);
        let (realm_idx, device) = session
            .and_then(|s| s.realm.zip(s.device))
            .ok_or(Code::WriterNotInAccessSet)?;
        let bare_refresh = self.env.directory.bare_refresh();
        let realm = self.realms.get_mut(realm_idx).ok_or(Code::Backpressure)?;
        let head = realm.chain.head.as_ref();
        let authority = realm.is_authorizer(&device);
        let member = head.is_some_and(|h| h.entries.contains(&EntryHash::of(&device, &realm.salt)));
        let adds = matches!(request, Request::Create { .. } | Request::Refresh { .. });
        if let Some(refusal) = realm.terms.state.refusal(adds) {
            return Err(refusal);
        }
        let entitled = match request {
            Request::Authority => true,
            Request::Refresh { .. } if bare_refresh => member,
            _ => authority,
        };
        if !entitled {
            return Err(Code::WriterNotInAccessSet.into());
        }
        match request {
            Request::Authority => self.run(fx, |_, cx| {
                invite_answer(conn, &Response::Authority(authority), cx)
            }),
            Request::List => {
                let response = Response::List(list(realm, wall_ms));
                self.run(fx, |_, cx| invite_answer(conn, &response, cx));
            }
            Request::Create { record } => {
                if let Some(creation) = self.creation(origin, realm_idx, &device, record, message, fx)? {
                    self.begin_operation(conn, realm_idx, creation, fx);
                }
            }
            Request::Revoke { token } => {
                match Token::from_slice(token).filter(|t| realm.invites.contains_key(t)) {
                    Some(token) => self.begin_operation(conn, realm_idx, Revocation { origin, token }, fx),
                    // An unknown token, or another workspace's, gets the normal response and changes nothing.
                    None => self.run(fx, |_, cx| invite_answer(conn, &Response::Revoked { token }, cx)),
                }
            }
            Request::Refresh {
                token,
                group,
                epoch,
                ct,
            } => {
                let found = Token::from_slice(token).zip(GroupId::from_slice(group));
                match found.filter(|_| (1..=BUNDLE_BYTES_MAX).contains(&ct.len())) {
                    Some((token, group)) => {
                        let refresh = Refresh {
                            origin,
                            token,
                            group,
                            epoch,
                            ct: message.slice_ref(ct),
                        };
                        self.begin_operation(conn, realm_idx, refresh, fx);
                    }
                    None => self.run(fx, |_, cx| refresh_answer(conn, RefreshAnswer::Refused, cx)),
                }
            }
        }
        Ok(())
    }

    /// Validates a create request and builds its operation. A token of another workspace is refused here; one of this
    /// workspace is compared with its record when the operation runs. Returns `None` if the owners of the groups and the
    /// token must first be looked up in the directory. The frame is then dispatched again.
    pub(crate) fn creation(
        &mut self,
        origin: Origin,
        realm_idx: RealmIdx,
        device: &PublicKey,
        body: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<Option<Creation>, Refusal> {
        let wall_ms = self.env.now.wall_ms;
        let record = Record::decode(body)?;
        if record.issuer != *device {
            return Err(Code::WriterNotInAccessSet.into());
        }
        let id = self.realms[realm_idx].id.clone();
        let root = GroupId(record.workspace);
        let mut names = self.uncached(std::iter::once(&root).chain(&record.scopes));
        names.push(token_key(&record.token));
        if !self.has_names(origin.conn, names, message, fx) {
            return Ok(None);
        }
        let foreign = std::iter::once(&root)
            .chain(&record.scopes)
            .any(|group| self.env.directory.group(group).is_some_and(|owner| owner != id));
        if foreign {
            return Err(Code::WriterNotInAccessSet.into());
        }
        record
            .judge(false, wall_ms)
            .map_err(|fault| Refusal::plain(fault.code()))?;
        if self.token_owner(&record.token).is_some_and(|owner| owner != id) {
            return Err(Code::MalformedHeader.into());
        }
        let invite = Invite {
            record: if body.len() <= RECORD_INLINE_BYTES {
                body.to_vec()
            } else {
                Vec::new()
            },
            remaining: record.uses,
            state: InviteState::Live,
            bootstrap: false,
            stored_ms: wall_ms,
            expires_ms: record.expires_ms,
            code_hash: record.code_hash.0,
            uses: record.uses,
            scopes: record.scopes.iter().flat_map(|g| g.0).collect(),
            refreshed: Vec::new(),
            issued_epochs: record.bundles.iter().map(|(_, epoch, _)| *epoch).collect(),
        };
        Ok(Some(Creation {
            origin,
            token: record.token,
            body: message.slice_ref(body),
            invite,
        }))
    }
}
