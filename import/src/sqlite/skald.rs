//! Converts the tables of `skald-relay-server`: `namespaces`, `clients` and `queue`. Each row is checked and sorted under its
//! namespace, a message directly after its recipient.

use super::scan::{Row, scan};
use crate::error::{Error, Result};
use crate::job::Job;
use crate::sort::Sorter;
use drover_engine::skald::import::Namespace;
use drover_wire::cbor::{self, Reader, Writer};
use drover_wire::hex;
use drover_wire::id::PublicKey;
use drover_wire::skald::{Device, NamespaceId, Platform, Sealed};
use rusqlite::Connection;
use std::io;

/// The size limit that `skald-relay-server` puts on the frame of a stored message. A longer ciphertext fails the
/// import.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// The longest push token that is imported; a longer one is left out. Drover refuses a login with a longer token, and
/// no push gateway issues one.
const TOKEN_BYTES_MAX: usize = 4096;
/// The names of the source tables. [`NAMESPACE`], [`CLIENT`] and [`MESSAGE`] are indices into this array. The index is
/// also part of a row's sort key, so that a device's row in `clients` comes before its queued messages.
const TABLES: [&str; 3] = ["namespaces", "clients", "queue"];
const NAMESPACE: u8 = 0;
const CLIENT: u8 = 1;
const MESSAGE: u8 = 2;

/// The parts of the key under which [`push`] sorts a row.
struct SortKey {
    namespace: [u8; 32],
    member: PublicKey,
    table: u8,
    row_id: i64,
}

impl SortKey {
    fn decode(key: &[u8]) -> Self {
        let (namespace, rest) = key.split_first_chunk().expect("a namespace");
        let (member, rest) = rest.split_first_chunk().expect("a member");
        let (table, row_id) = rest.split_first().expect("a table");
        Self {
            namespace: *namespace,
            member: PublicKey(*member),
            table: *table,
            row_id: i64::from_be_bytes(row_id.try_into().expect("a rowid")),
        }
    }
}

/// Adds a row to `sorter`, with its namespace, member, table and rowid as the key. `write` encodes its other values.
fn push(
    sorter: &mut Sorter,
    row: &Row<'_>,
    member: [u8; 32],
    table: u8,
    write: impl FnOnce(&mut Writer<&mut Vec<u8>>) -> Result<()>,
) -> Result<()> {
    let mut value = Vec::new();
    write(&mut Writer::new(&mut value))?;
    Ok(sorter.push(
        &[&namespace_id(row)?.0, &member, &[table], &row.id.to_be_bytes()],
        &[&value],
    )?)
}

fn namespace_id(row: &Row<'_>) -> Result<NamespaceId> {
    let digits = row.fixed::<64>("namespace_id")?;
    let id = str::from_utf8(&digits)
        .ok()
        .and_then(|digits| hex::decode(digits)?.try_into().ok());
    id.map(NamespaceId)
        .ok_or_else(|| row.refuse("namespace_id is not in hex"))
}

/// Reads a column that must hold one of two words. Returns `false` for `first` and `true` for `second`, and refuses the
/// row for any other value.
fn is_second(row: &Row<'_>, column: &str, [first, second]: [&str; 2]) -> Result<bool> {
    match row.bytes(column, usize::MAX)? {
        word if word == first.as_bytes() || word == second.as_bytes() => Ok(word == second.as_bytes()),
        _ => Err(row.refuse(format_args!("{column} is neither {first} nor {second}"))),
    }
}

/// Checks the rows of all three tables, and sorts them.
fn sort(database: &Connection, job: &mut Job<'_>) -> Result<Sorter> {
    let mut sorter = job.sorter();
    sort_namespaces(database, &mut sorter)?;
    sort_clients(database, &mut sorter, job)?;
    sort_messages(database, &mut sorter)?;
    Ok(sorter)
}

fn sort_namespaces(database: &Connection, sorter: &mut Sorter) -> Result<()> {
    let columns = [
        "namespace_id",
        "agent_ed25519_pub",
        "created_at",
        "pairing_token",
        "pairing_expiry",
        "pairing_consumed",
    ];
    scan(database, "namespaces", &columns, |row| {
        let agent = PublicKey(row.fixed("agent_ed25519_pub")?);
        if NamespaceId::of(&agent) != namespace_id(row)? {
            return Err(row.refuse("namespace_id is not that of agent_ed25519_pub"));
        }

        // A member key of zeros sorts the namespace's own row before those of its members.
        push(sorter, row, [0; 32], NAMESPACE, |out| {
            out.bytes(agent).uint(row.number("created_at")?);
            // Only an unused pairing token is imported. `namespace` tells that there is none by the value ending here.
            if row.is_set("pairing_token")
                && row.is_set("pairing_expiry")
                && row.number("pairing_consumed")? == 0
            {
                out.bytes(row.fixed::<32>("pairing_token")?)
                    .uint(row.number("pairing_expiry")?);
            }
            Ok(())
        })
    })
}

fn sort_clients(database: &Connection, sorter: &mut Sorter, job: &mut Job<'_>) -> Result<()> {
    let columns = [
        "namespace_id",
        "client_ed25519_pub",
        "client_x25519_pub",
        "device_token",
        "platform",
        "state",
        "last_seen",
    ];
    scan(database, "clients", &columns, |row| {
        let mut token = if row.is_set("device_token") {
            row.bytes("device_token", usize::MAX)?
        } else {
            &[]
        };
        if token.len() > TOKEN_BYTES_MAX || str::from_utf8(token).is_err() {
            job.report.leave("push tokens that no gateway can have issued");
            token = &[];
        }

        push(sorter, row, row.fixed("client_ed25519_pub")?, CLIENT, |out| {
            out.bytes(row.fixed::<32>("client_x25519_pub")?).bytes(token);
            let is_android = is_second(row, "platform", ["ios", "android"])?;
            out.bool(is_android);
            let is_authorized = is_second(row, "state", ["pending", "authorized"])?;
            out.bool(is_authorized);
            out.uint(if row.is_set("last_seen") {
                row.number("last_seen")?
            } else {
                0
            });
            Ok(())
        })
    })
}

fn sort_messages(database: &Connection, sorter: &mut Sorter) -> Result<()> {
    let columns = [
        "namespace_id",
        "to_pub",
        "from_pub",
        "nonce",
        "ciphertext",
        "created_at",
    ];
    scan(database, "queue", &columns, |row| {
        push(sorter, row, row.fixed("to_pub")?, MESSAGE, |out| {
            out.bytes(row.bytes("ciphertext", MESSAGE_BYTES_MAX)?)
                .bytes(row.fixed::<12>("nonce")?);
            out.bytes(row.fixed::<32>("from_pub")?)
                .uint(row.number("created_at")?);
            Ok(())
        })
    })
}

/// The member of a namespace, either its agent or a phone, whose rows are being converted.
struct Member {
    key: PublicKey,
    /// The member has a row in `clients`.
    has_row: bool,
    /// Whether the member is the agent or an authorized phone. Only then are its queued messages imported.
    has_queue: bool,
    messages: u64,
}

/// Converts a Skald database. The names of the queues are derived from `seed`.
pub(super) fn convert(database: &Connection, seed: [u8; 32], job: &mut Job<'_>) -> Result<()> {
    job.report.source = "a database of skald-relay-server".into();
    // The report lists these labels in this order, even if their counts stay 0.
    for what in ["namespaces", "phones", "messages"] {
        job.report.take(what, 0);
    }

    let progress = job.progress;
    let mut current: Option<([u8; 32], Namespace)> = None;
    let mut member: Option<Member> = None;
    sort(database, job)?.drain(
        |done, total| progress("converting", done, total),
        |key, value| {
            let SortKey {
                namespace: id,
                member: member_key,
                table,
                row_id,
            } = SortKey::decode(key);
            let refuse = |cause: &str| Error::row(TABLES[usize::from(table)], row_id, cause);

            let mut values = Reader::new(value);
            let converted = match (current.as_ref().filter(|(known, _)| *known == id), table) {
                (None, NAMESPACE) => match namespace(&mut values, seed, job) {
                    Ok(namespace) => {
                        current = Some((id, namespace));
                        member = None;
                        Ok(())
                    }
                    Err(error) => Err(error),
                },
                (Some(_), NAMESPACE) => return Err(refuse("namespace_id is not unique")),
                (None, _) => return Err(refuse("it refers to no row of namespaces")),
                (Some((_, namespace)), _) => {
                    member.take_if(|member| member.key != member_key);
                    // The agent always has a queue. A phone gets one if its row in `clients` says that it is
                    // authorized, and that row sorts before its messages.
                    let has_queue = member_key == namespace.agent();
                    let member = member.get_or_insert(Member {
                        key: member_key,
                        has_row: false,
                        has_queue,
                        messages: 0,
                    });
                    match table {
                        CLIENT if member.has_row => {
                            return Err(refuse("client_ed25519_pub is not unique in its namespace"));
                        }
                        CLIENT => client(&mut values, namespace, member, job),
                        _ => message(&mut values, namespace, member, job),
                    }
                }
            };

            // `push` has encoded these values, so an error means that the scratch file is damaged.
            converted.map_err(|_| io::Error::from(io::ErrorKind::InvalidData).into())
        },
    )
}

type Decoded<T> = std::result::Result<T, cbor::Error>;

fn namespace(values: &mut Reader<'_>, seed: [u8; 32], job: &mut Job<'_>) -> Decoded<Namespace> {
    let agent = PublicKey(*values.fixed()?);
    let created_ms = values.uint()?;
    // The pairing token and its expiry follow only if the namespace had an unused token.
    let window = if values.rest().is_empty() {
        None
    } else {
        Some((*values.fixed()?, values.uint()?))
    };
    job.report.take("namespaces", 1);
    Ok(Namespace::new(&mut job.spool, agent, created_ms, window, seed))
}

/// Converts a phone's row of `clients`, whose `values` were encoded by `sort_clients`. A row with the agent's own key
/// is counted as left out, but sets `has_row` all the same, so that a duplicate of it is refused.
fn client(
    values: &mut Reader<'_>,
    namespace: &Namespace,
    member: &mut Member,
    job: &mut Job<'_>,
) -> Decoded<()> {
    member.has_row = true;
    if member.key == namespace.agent() {
        job.report.leave("phones that have their agent's key");
        return Ok(());
    }

    let x25519 = *values.fixed()?;
    let token = String::from_utf8_lossy(values.bytes()?).into();
    let platform = if values.bool()? {
        Platform::Android
    } else {
        Platform::Ios
    };
    let is_authorized = values.bool()?;
    member.has_queue = is_authorized; // messages for other phones are not imported
    let last_seen_ms = values.uint()?;

    namespace.device(
        &mut job.spool,
        member.key,
        x25519,
        Device { platform, token },
        is_authorized,
        last_seen_ms,
    );
    job.report.take("phones", 1);
    Ok(())
}

/// Converts a row of `queue`, whose `values` were encoded by `sort_messages`, and counts it in the report as imported
/// or left out. `member` is the recipient.
fn message(
    values: &mut Reader<'_>,
    namespace: &Namespace,
    member: &mut Member,
    job: &mut Job<'_>,
) -> Decoded<()> {
    if !member.has_queue {
        job.report.leave("messages for phones that are not authorized");
        return Ok(());
    }

    let message = Sealed {
        ciphertext: values.bytes()?,
        nonce: *values.fixed()?,
        peer: PublicKey(*values.fixed()?),
        live: false,
    };
    let accepted_ms = values.uint()?;
    namespace.message(
        &mut job.spool,
        &member.key,
        member.messages,
        &message,
        accepted_ms,
    );
    member.messages += 1;
    job.report.take("messages", 1);
    Ok(())
}
