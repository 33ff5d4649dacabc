//! The frames that the greedy tenant's founder sends: every kind that makes the relay store something, in random sizes.
//! The founder reads the workspace's salt and access set directly from the simulated disk, so a lost answer does not
//! stop it.

use crate::harness::Host;
use crate::weald::codes;
use bytes::Bytes;
use drover_client::{Identity, SetDraft, Workspace};
use drover_storage::Partition;
use drover_storage::blob::PART_BYTES;
use drover_wire::id::{EntryHash, GroupId, Hash, Salt, Signature, Token, WrapTag};
use drover_wire::weald::access::{AccessSet, sign};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{BytesListBuf, Frame, Keys, List32Buf, PROTOCOL_VERSION, Wake};
use drover_wire::weald::invite::Record;
use drover_wire::weald::retention::{Control, Destruction, Manifest, Policy};
use drover_wire::weald::wrap::Wrap;
use drover_wire::weald::{blob, drop, invite_admin, join};
use ed25519_dalek::SigningKey;

const GROUP: GroupId = GroupId([7; 32]);
const UNSIGNED: Signature = Signature([0; 64]);
/// The number of different media objects that the founder uploads. They are few, so that it often reserves space for
/// the same object again with another size.
const OBJECTS: usize = 12;
/// The index of the founder's own key in `Founder::keys`.
const FOUNDER: usize = 0;
const FOUNDER_SEED: [u8; 32] = [1; 32];
const SECOND_AUTHORIZER_SEED: [u8; 32] = [2; 32];
/// The bit of a WAKE registration that asks to be notified of messages.
const CATEGORY_MESSAGES: u8 = 1;
/// The only version of the group's retention policy. `authorize_deletion` publishes it, and each DROP names it.
const POLICY_VERSION: u64 = 1;
/// The most made-up hashes in a manifest. At 32 bytes each, they fill 64 kB.
const MADE_UP_HASHES_MAX: u64 = 2000;

/// What the founder does about a frame from the relay.
pub(super) enum Next {
    Wait,
    Send(Bytes),
    Done,
}

pub(super) struct Founder {
    /// The signing key of `identity`, and that of the second authorizer.
    keys: [SigningKey; 2],
    identity: Identity,
    is_admitted: bool,
    /// A stack of the frames that continue the current action; the last is sent first. Each is sent when the previous
    /// frame has been answered, even if that answer is a refusal.
    planned: Vec<Bytes>,
    /// The epoch of the group's newest retention control record, as far as the founder knows.
    epoch: u64,
    /// The epoch that the founder puts into recovery wraps and invite bundles. It rises with each action.
    counter: u64,
}

fn encoded(frame: &Frame<'_>) -> Bytes {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    bytes.into()
}

fn blob(request: &blob::Request<'_>) -> Bytes {
    encoded(&Frame::Blob {
        payload: &request.encode(),
    })
}

fn invite(request: &invite_admin::Request<'_>) -> Bytes {
    encoded(&Frame::Invite {
        body: &request.encode(),
    })
}

fn join(request: &join::Request<'_>) -> Bytes {
    encoded(&Frame::Join {
        body: &request.encode(),
    })
}

/// Random content of a random length, at most `bytes_max`. It differs from call to call, so it is never a duplicate.
fn filler(bytes_max: u64, host: &mut Host) -> Vec<u8> {
    let skewed = host.rng.skewed(8, bytes_max);
    let uniform = host.rng.between(8, bytes_max);
    let length = if host.rng.chance(0.5) {
        skewed.max(uniform)
    } else {
        skewed
    };
    host.rng.bytes::<8>().repeat(length as usize / 8)
}

/// A SEND, and its envelope's hash.
fn send(host: &mut Host) -> (Bytes, Hash) {
    let ct = filler(100_000, host);
    let mut envelope = Envelope {
        v: 1,
        enc: 1,
        group: GROUP,
        epoch: 0,
        seq: 0,
        ts_ms: 0,
        hash: Hash([0; 32]),
        ct: &ct,
    };
    envelope.hash = envelope.content_hash();
    let mut bytes = Vec::new();
    envelope.encode(&mut bytes);
    (encoded(&Frame::Send { envelope: &bytes }), envelope.hash)
}

fn object(host: &mut Host) -> Hash {
    Hash([host.rng.below(OBJECTS) as u8; 32])
}

/// Reads the workspace's salt and its newest access set from the simulated disk.
fn stored_access(host: &Host) -> (Salt, Option<AccessSet>) {
    let main = Partition::main(codes::realm(0));
    host.store.on_disk(|disk| {
        let salt = disk.get(&main, b"salt").and_then(|salt| Salt::from_slice(&salt));
        let set = disk
            .get(&main, b"head")
            .and_then(|head| disk.get(&main, &[b"set/", &head[..]].concat()));
        (
            salt.unwrap_or(Salt([0; 32])),
            set.and_then(|set| AccessSet::decode(&set).ok()),
        )
    })
}

impl Founder {
    pub(super) fn new() -> Self {
        Self {
            keys: [FOUNDER_SEED, SECOND_AUTHORIZER_SEED].map(|seed| SigningKey::from_bytes(&seed)),
            identity: Identity::from_seed(&FOUNDER_SEED),
            is_admitted: false,
            planned: Vec::new(),
            epoch: 0,
            counter: 0,
        }
    }

    /// Returns the first frame of a new connection. That is CONNECT, unless the workspace has no access set yet: then
    /// it is a JOIN that reserves the bootstrap invite's seat, and CONNECT follows.
    pub(super) fn first(&mut self, host: &mut Host) -> Bytes {
        let groups: List32Buf = [GROUP].into_iter().collect();
        let connect = encoded(&Frame::Connect {
            version: PROTOCOL_VERSION,
            groups: groups.as_list(),
            sent_at_ms: 0,
        });
        self.is_admitted = false;
        self.planned = Vec::new();

        let (_, set) = stored_access(host);
        if set.is_some() {
            return connect;
        }

        self.planned.push(connect);
        let banner = codes::minted(0).expect("a workspace").banner;
        join(&join::Request::Reserve {
            token: &banner.token.0,
            code: &banner.code,
            nonce: &host.rng.bytes::<16>(),
            device: &self.identity.public().0,
        })
    }

    /// Reacts to a frame from the relay. Any frame but CONNECT_ACK and the challenge counts as an answer, and releases
    /// the next request from the stack `planned`. Before the login, that can only be the CONNECT that follows a JOIN.
    pub(super) fn follow(&mut self, message: &Bytes, host: &mut Host) -> Next {
        match Frame::decode(message) {
            Ok(Frame::ConnectAck { .. }) => return Next::Wait,
            Ok(Frame::AuthChallenge { challenge }) => {
                let device_key = self.identity.public();
                let signature = sign(&self.keys[FOUNDER], challenge);
                return Next::Send(encoded(&Frame::Auth {
                    device_key,
                    signature,
                }));
            }
            Ok(Frame::AuthAck { .. }) => self.is_admitted = true,
            Ok(Frame::Blob { payload }) => self.blob_answered(payload, host),
            Ok(Frame::Drop { payload }) => {
                let has_run = matches!(drop::Response::decode(payload), Ok(drop::Response::Ran { .. }));
                host.coverage.add("DROPs", has_run.into());
            }
            Ok(Frame::Error { code, .. }) => {
                let is = |known: Code| (code == known).into();
                host.coverage.add(
                    "refusals at the log or control limit",
                    is(Code::LogBudgetExhausted),
                );
                host.coverage
                    .add("refusals at the media limit", is(Code::StorageExhausted));
                host.coverage
                    .add("refusals at the ingress limit", is(Code::GroupIngressLimited));
            }
            _ => {}
        }

        match self.planned.pop() {
            Some(next) => Next::Send(next),
            None if self.is_admitted => Next::Done,
            None => Next::Wait,
        }
    }

    fn blob_answered(&mut self, payload: &[u8], host: &mut Host) {
        match blob::Response::decode(payload) {
            Ok(blob::Response::Multipart { session, .. }) => {
                host.coverage.add("multipart uploads", 1);
                let session = &session[..];
                // The simulated bucket does not check the tags.
                let parts = vec![(1, &b"tag"[..]), (2, &b"tag"[..])];
                // `planned` is a stack, so the two parts that are pushed below are sent before this final frame.
                let ending = if host.rng.chance(0.7) {
                    blob::Request::MultipartAbort { session }
                } else {
                    blob::Request::MultipartComplete { session, parts }
                };
                self.planned.push(blob(&ending));
                // The only object that needs a multipart upload has `PART_BYTES + 1` bytes.
                for (part_number, part_bytes) in [(1, PART_BYTES), (2, 1)] {
                    self.planned.push(blob(&blob::Request::MultipartPart {
                        session,
                        part_number,
                        part_bytes,
                    }));
                }
            }
            // Extend the group's retention chain from this position. It must begin with a control record, and later
            // ones start a new epoch.
            Ok(blob::Response::Position(position)) => {
                self.epoch = position.control_epoch;
                let request = if position.control_digest.is_none() || host.rng.chance(0.2) {
                    if position.control_digest.is_some() {
                        self.epoch += 1;
                    }
                    let control = Control {
                        group: GROUP,
                        epoch: self.epoch,
                        verifier: self.identity.public(),
                        prev: position.control_digest.map(|digest| digest.0.to_vec()),
                        sig: UNSIGNED,
                    };
                    blob::Request::Control(control.signed(&self.keys[FOUNDER]))
                } else {
                    // Hashes of objects that do not exist give the manifest its size. It also retains one of the
                    // objects that the founder uploads.
                    let made_up_count = host.rng.skewed(1, MADE_UP_HASHES_MAX);
                    let mut blobs = Vec::from_iter((0..made_up_count).map(|_| Hash(host.rng.bytes())));
                    blobs.push(object(host));
                    blobs.sort_unstable();
                    let manifest = Manifest {
                        group: GROUP,
                        epoch: self.epoch,
                        sequence: position.next_sequence,
                        prev: position.prev_manifest.map(|digest| digest.0.to_vec()),
                        blobs,
                        sig: UNSIGNED,
                    };
                    blob::Request::Manifest(manifest.signed(&self.keys[FOUNDER]))
                };
                self.planned.push(blob(&request));
            }
            _ => {}
        }
    }

    /// Chooses the founder's next action, and returns its first frame. Any further frames go into `planned`.
    pub(super) fn next(&mut self, host: &mut Host) -> Bytes {
        let (salt, set) = stored_access(host);
        let Some(set) = set else {
            let founder = self.identity.public();
            let recovery = Identity::from_seed(&[3; 32]).public();
            return self.publish(&SetDraft::founding(salt, GROUP, &founder, &recovery, []));
        };

        // Add a second authorizer first, because a retention policy can take effect at once only if two have signed it.
        if set.authorizers.len() == 1 {
            let second = Identity::from_seed(&SECOND_AUTHORIZER_SEED).public();
            return self.publish(Workspace::new(salt, set).draft().add_authorizer(&second));
        }

        self.counter += 1;
        let epoch = self.counter;
        let wall_ms = host.now().wall.as_ms();
        let workspace_number = 0;
        let redeemable = codes::token(workspace_number, host.rng.below(codes::TOKENS));
        match host.rng.below(20) {
            0..4 => {
                let (frame, _hash) = send(host);
                frame
            }
            4 => encoded(&Frame::Handshake {
                group: GROUP,
                seq: 0,
                message: &filler(20_000, host),
            }),
            5 | 6 => {
                // Tags sometimes repeat, so that a wrap replaces an earlier one.
                let tag = WrapTag([host.rng.below(200) as u8; 32]);
                let body = Wrap {
                    group: GROUP,
                    epoch,
                    tag,
                    ct: &filler(100_000, host),
                }
                .encode();
                encoded(&Frame::Wrap { body: &body })
            }
            7 => self.publish_key_packages(host),
            8 => self.manage_invite(redeemable, epoch, host),
            9 => self.redeem_invite(redeemable, host),
            10 => encoded(&Frame::Wake(Wake::Register {
                handle: host.rng.bytes(),
                categories: CATEGORY_MESSAGES,
                expires_at_ms: wall_ms + 600_000,
            })),
            11 | 12 => self.change_access(salt, &set, host),
            13..16 => blob(&blob::Request::Put {
                // The relay ignores this field.
                workspace: b"",
                group: GROUP,
                hash: object(host),
                // Tiny, medium, the largest single upload, and the smallest multipart upload.
                ciphertext_bytes: [1, 20 << 20, PART_BYTES, PART_BYTES + 1][host.rng.below(4)],
            }),
            16 | 17 => blob(&blob::Request::Position { group: GROUP }),
            18 => self.authorize_deletion(&set, host),
            _ => self.drop_history(host),
        }
    }

    /// Publishes key packages, and plans to fetch one.
    fn publish_key_packages(&mut self, host: &mut Host) -> Bytes {
        let packages: BytesListBuf = (0..3).map(|_| filler(30_000, host)).collect();
        let fetch = Keys::Fetch {
            device: self.identity.public(),
            count: 1,
        };
        self.planned.push(encoded(&Frame::Keys(fetch)));
        encoded(&Frame::Keys(Keys::Publish {
            packages: packages.as_list(),
        }))
    }

    /// Returns a frame that creates an invite, and plans frames that refresh it and sometimes revoke it. Some invites
    /// get the token `redeemable`, which the founder may later redeem.
    fn manage_invite(&mut self, redeemable: Token, epoch: u64, host: &mut Host) -> Bytes {
        let token = if host.rng.chance(0.3) {
            redeemable
        } else {
            Token(host.rng.bytes())
        };
        let group = &GROUP.0;
        let ct = &filler(30_000, host);
        if host.rng.chance(0.3) {
            self.planned
                .push(invite(&invite_admin::Request::Revoke { token: &token.0 }));
        }
        self.planned.push(invite(&invite_admin::Request::Refresh {
            token: &token.0,
            group,
            epoch,
            ct,
        }));
        self.create_invite(token, token == redeemable, host)
    }

    /// Returns a JOIN that reserves a seat of the invite `redeemable` for a new device, and plans the `Park` and
    /// `Commit` requests for that seat.
    fn redeem_invite(&mut self, redeemable: Token, host: &mut Host) -> Bytes {
        let token = &redeemable.0;
        let nonce = &host.rng.bytes::<16>();
        let device = &host.rng.bytes::<32>();
        self.planned.push(join(&join::Request::Commit {
            token,
            nonce,
            device,
            group: &GROUP.0,
        }));
        self.planned
            .push(join(&join::Request::Park { token, nonce, device }));
        join(&join::Request::Reserve {
            token,
            code: codes::CODE,
            nonce,
            device,
        })
    }

    /// Publishes an access set that has one entry less or 200 more. Authorizers and recovery keys stay.
    fn change_access(&self, salt: Salt, set: &AccessSet, host: &mut Host) -> Bytes {
        let mut draft = Workspace::new(salt, set.clone()).draft();
        let keys = set.authorizers.iter().chain(&set.recovery);
        let kept = Vec::from_iter(keys.map(|key| EntryHash::of(key, &salt)));
        match set.entries.iter().find(|entry| !kept.contains(entry)) {
            Some(entry) if set.entries.len() > 500 || host.rng.chance(0.5) => _ = draft.remove_entry(entry),
            _ => {
                for _ in 0..200 {
                    _ = draft.add_entry(EntryHash(host.rng.bytes()));
                }
            }
        }
        self.publish(&draft)
    }

    /// Returns a DROP, which asks the relay to delete the envelopes before a *checkpoint* envelope. That checkpoint has
    /// not been sent yet. Plans its SEND as the next frame, and sometimes a repetition of the DROP after that.
    fn drop_history(&mut self, host: &mut Host) -> Bytes {
        // The first DROP deletes nothing, because its checkpoint is not stored yet. Only the same DROP sent again after
        // the checkpoint can delete, so most of these actions add an envelope and free no space.
        let (send, checkpoint) = send(host);
        let request = drop::Request {
            group: GROUP,
            checkpoint,
            snapshots: Vec::new(),
            epoch: self.epoch,
            policy_version: Some(POLICY_VERSION),
            destruction_digest: None,
            sig: UNSIGNED,
        };
        let drop = encoded(&Frame::Drop {
            payload: &request.signed(&self.keys[FOUNDER]).encode(),
        });
        if host.rng.chance(0.15) {
            self.planned.push(drop.clone());
        }
        self.planned.push(send);
        drop
    }

    fn publish(&self, draft: &SetDraft) -> Bytes {
        let mut set = draft.sign(&self.identity).expect("a valid set");
        // Replace the real time that `sign` has put in, which would differ between runs of a seed.
        set.issued_at_ms = set.version;
        encoded(&Frame::Access {
            body: &set.signed(&self.keys[FOUNDER]).encode(),
        })
    }

    /// Returns a frame that creates an invite. Hashing an invite code is slow, so the invite gets a real code only with
    /// `has_code`. That is set for the invites that the founder will redeem.
    fn create_invite(&self, token: Token, has_code: bool, host: &mut Host) -> Bytes {
        let wall_ms = host.now().wall.as_ms();
        let code_hash = has_code.then(|| codes::hash(&token)).flatten();
        let record = Record {
            token,
            workspace: GROUP.0,
            issuer: self.identity.public(),
            issued_at_ms: wall_ms,
            expires_ms: wall_ms + 1_800_000,
            uses: 20,
            code_hash: Hash(code_hash.unwrap_or([1; 32])),
            scopes: vec![GROUP],
            caps: vec![b"chat.read".to_vec()],
            update_pub: [0x33; 32],
            bundles: vec![(GROUP, 0, filler(30_000, host))],
            sig: UNSIGNED,
        };
        let record = &record.signed(&self.keys[FOUNDER]).encode();
        invite(&invite_admin::Request::Create { record })
    }

    /// Returns a frame with a retention policy that takes effect at once, and plans a destruction record (an order to
    /// delete one blob) as the next frame. Both authorizers sign each.
    fn authorize_deletion(&mut self, set: &AccessSet, host: &mut Host) -> Bytes {
        // The record only has to take up space, so it names neither a real blob nor a policy.
        let destruction = Destruction {
            group: GROUP,
            kind: Destruction::BLOB.to_vec(),
            target: Hash(host.rng.bytes()),
            policy_version: None,
            not_before_s: 0,
            authorizers: set.authorizers.clone(),
            sigs: Vec::new(),
        };
        let destruction = self.keys.iter().fold(destruction, Destruction::signed);
        self.planned.push(blob(&blob::Request::Destruction(destruction)));

        let policy = Policy {
            group: GROUP,
            version: POLICY_VERSION,
            media_after_days: Policy::MEDIA_DAYS_MIN,
            // The relay never evaluates this field.
            text_after_days: 0,
            not_before_s: 0,
            authorizers: set.authorizers.clone(),
            sigs: Vec::new(),
        };
        blob(&blob::Request::Policy(
            self.keys.iter().fold(policy, Policy::signed),
        ))
    }
}
