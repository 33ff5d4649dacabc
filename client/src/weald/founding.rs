//! Founding a workspace on a fresh relay with its bootstrap invite (docs/protocol/invites.md).

use std::sync::{Mutex, MutexGuard, PoisonError};

use drover_wire::id::{GroupId, Hash, Nonce, PublicKey, Token};

use crate::error::Error;
use crate::identity::Identity;
use crate::net::dialer::Dialer;
use crate::net::transport::Endpoint;
use crate::weald::access::{self, SetDraft, Workspace};
use crate::weald::connection::{Connection, Exchange, Hello};
use crate::weald::joining::{InviteLink, Reservation, genesis_fingerprint, invite_record};

/// The parameters for founding a workspace. Founding uses one connection, and must finish within ten minutes after it
/// has reserved the bootstrap invite.
#[derive(Debug)]
pub struct Founding {
    dialer: Dialer,
    fingerprint: Option<Hash>,
    genesis: Genesis,
}

impl Founding {
    /// Takes the link and the code that the relay printed, and the group that becomes the workspace's root.
    pub fn new(endpoint: impl Into<Endpoint>, link: &InviteLink, code: &str, root: GroupId) -> Self {
        Self {
            dialer: Dialer::new(endpoint),
            fingerprint: None,
            genesis: Genesis::new(link.token, code, root, []),
        }
    }

    /// Connects with this dialer, which can then [explain](Dialer::explain) a failure.
    #[must_use]
    pub fn dialer(mut self, dialer: Dialer) -> Self {
        self.dialer = dialer;
        self
    }

    /// Sets the fingerprint of the relay's genesis key, which signs the bootstrap invite. The founder gets it from the
    /// operator. Founding fails if another key signed the invite.
    #[must_use]
    pub fn expect_fingerprint(mut self, fingerprint: Hash) -> Self {
        self.fingerprint = Some(fingerprint);
        self
    }

    /// Further groups to create with the workspace, at most 255.
    #[must_use]
    pub fn groups(mut self, groups: impl IntoIterator<Item = GroupId>) -> Self {
        self.genesis.groups.extend(groups);
        self
    }

    /// Devices admitted from the beginning.
    #[must_use]
    pub fn members(mut self, members: impl IntoIterator<Item = PublicKey>) -> Self {
        self.genesis.members.extend(members);
        self
    }

    /// Sets the recovery quorum: keys outside the workspace, any `threshold` of which can confirm that a recovery is
    /// genuine.
    #[must_use]
    pub fn quorum(mut self, threshold: u8, keys: Vec<PublicKey>) -> Self {
        self.genesis.quorum = Some((threshold, keys));
        self
    }

    /// Reserves the single use of the bootstrap invite, authenticates, asks for the salt, and publishes the workspace's
    /// first access set. `founder` is the set's only authorizer, and `recovery` its recovery key, which comes from the
    /// phrase that the founder writes down.
    ///
    /// A failed attempt may be repeated with the same keys within ten minutes of the reservation. After the first
    /// success, the relay no longer has the genesis key that signed the invite.
    /// A cancelled call counts as a failed attempt: repeat it on the same value, over a new connection.
    ///
    /// # Errors
    /// [`Error::Refused`] with `quota/seats_exhausted` when link and code are not (or no longer) valid;
    /// [`Error::SetConflict`] when the workspace was founded already; [`Error::Protocol`] when the fingerprint differs;
    /// connection failures.
    pub async fn found(&self, founder: &Identity, recovery: &PublicKey) -> Result<Workspace, Error> {
        // An earlier attempt may have succeeded although its answer was lost. `Genesis::found` then kept its workspace.
        let unconfirmed = self.genesis.lock_unconfirmed().clone();
        if let Some(workspace) = unconfirmed {
            let mut connection = Connection::open_with(&self.dialer).await?;
            connection
                .authenticate(founder, &Hello::groups([self.genesis.root]))
                .await?;
            let head = access::access_state(&mut connection).await?.head;
            connection.close().await;
            if head.is_some_and(|(_, digest)| digest == workspace.head().digest()) {
                self.genesis.lock_unconfirmed().take();
                return Ok(workspace);
            }
        }

        let mut connection = Connection::open_with(&self.dialer).await?;
        if let Some(expected) = self.fingerprint {
            let record = invite_record(&mut connection, self.genesis.token).await?;
            if record.is_none_or(|record| genesis_fingerprint(&record.issuer) != expected) {
                return Err(Error::Protocol(
                    "the bootstrap invite is not signed by the expected genesis key",
                ));
            }
        }

        let workspace = self.genesis.found(&mut connection, founder, recovery).await?;
        // The founder has to connect again before it can use the workspace (docs/protocol/invites.md), so this
        // connection is closed.
        connection.close().await;
        Ok(workspace)
    }
}

/// A connection that has not authenticated yet, as [`Genesis::found`] needs it. [`Connection`] implements this, and so
/// can a caller's own connection type.
pub trait Authenticate: Exchange {
    /// Sends CONNECT with these groups, answers the challenge as `device`, and waits for AUTH_ACK.
    ///
    /// # Errors
    /// [`Error::Refused`]; connection failures.
    fn authenticate_as(
        &mut self,
        device: &Identity,
        groups: Vec<GroupId>,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}

impl Authenticate for Connection {
    async fn authenticate_as(&mut self, device: &Identity, groups: Vec<GroupId>) -> Result<(), Error> {
        self.authenticate(device, &Hello::groups(groups)).await.map(drop)
    }
}

/// The exchange that founds a workspace, without I/O of its own. [`Founding`] adds connecting and recovery from a lost
/// answer.
#[derive(Debug)]
pub struct Genesis {
    token: Token,
    code: String,
    root: GroupId,
    groups: Vec<GroupId>,
    members: Vec<PublicKey>,
    quorum: Option<(u8, Vec<PublicKey>)>,
    /// The workspace whose genesis set an attempt has published without getting an answer.
    unconfirmed: Mutex<Option<Workspace>>,
}

impl Genesis {
    /// Takes the bootstrap invite's token and code, the root group, and the devices admitted from the beginning.
    pub fn new(
        token: Token,
        code: &str,
        root: GroupId,
        members: impl IntoIterator<Item = PublicKey>,
    ) -> Self {
        Self {
            token,
            code: code.to_owned(),
            root,
            groups: Vec::new(),
            members: members.into_iter().collect(),
            quorum: None,
            unconfirmed: Mutex::default(),
        }
    }

    /// Runs the exchange of [`Founding::found`] once, on a connection that has not sent CONNECT yet.
    /// A cancelled call counts as a failed attempt: repeat it on the same value, over a new connection.
    ///
    /// # Errors
    /// As [`Founding::found`].
    pub async fn found(
        &self,
        connection: &mut impl Authenticate,
        founder: &Identity,
        recovery: &PublicKey,
    ) -> Result<Workspace, Error> {
        // The nonce is the same in every attempt, so that a retry finds its own reservation.
        let mut nonce = Nonce(Default::default());
        let mut hasher = blake3::Hasher::new_derive_key("drover founding nonce");
        hasher
            .update(&founder.seed())
            .update(&self.token.0)
            .finalize_xof()
            .fill(&mut nonce.0);
        Reservation::reserve_as(connection, self.token, &self.code, founder, nonce).await?;

        // CONNECT lists the root group first, and only once.
        let mut groups = vec![self.root];
        groups.extend(self.groups.iter().filter(|group| **group != self.root));
        connection.authenticate_as(founder, groups).await?;

        let state = access::access_state(connection).await?;
        if let Some((version, digest)) = state.head {
            return Err(Error::SetConflict { version, digest });
        }

        let members = self.members.iter().copied();
        let mut draft = SetDraft::founding(state.salt, self.root, &founder.public(), recovery, members);
        draft.quorum(self.quorum.clone());
        let workspace = Workspace::new(state.salt, draft.sign(founder)?);

        // If the answer is lost, a retry of `Founding::found` compares this workspace's set with the relay's.
        *self.lock_unconfirmed() = Some(workspace.clone());
        let prior_set = None;
        access::publish(connection, workspace.head(), prior_set).await?;
        self.lock_unconfirmed().take();
        Ok(workspace)
    }

    fn lock_unconfirmed(&self) -> MutexGuard<'_, Option<Workspace>> {
        self.unconfirmed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
