//! `/blob/…` on the public listener: uploads to and downloads from the local blob folder, authorised by a signed URL.
//!
//! The URL fixes the object, the direction, the expiry and an upload's length; `/blob-part/…` is one part of a
//! multipart upload. A download may ask for one byte range. An interrupted upload can be resumed: a PUT with
//! `Content-Range: bytes */TOTAL` asks how much has arrived, and another sends the rest. A body declared as over 64 MiB
//! gets 413. A transfer gets 503 if the [limit on concurrent transfers](super::places) leaves no room for it, and so
//! does an upload to a read-only relay. A URL is refused with 403 while the state of its workspace, such as suspended,
//! does not allow the transfer. An upload also gets 403 if its workspace or its record is gone when it ends, since a URL
//! and a transfer can outlast both. A transfer keeps the queues on its path short while a call shares that path.

use super::Media;
use super::moved::Moved;
use super::places::{Place, Places, Workspace};
use crate::base::logging::Safe;
use crate::protocols::weald::workspace::now_ms;
use drover_backends::objects::{BlobStore, Directory, Upload};
use drover_engine::Cause;
use drover_engine::weald::blob::References;
use drover_engine::weald::metrics::Limit;
use drover_engine::weald::tenant::allows_transfer;
use drover_media::CallTable;
use drover_storage::Store;
use drover_storage::blob::{Access, Grant, ObjectName, PART_BYTES, UrlSigner};
use drover_transport::{BulkService, HttpExchange, RequestHead};
use percent_encoding::percent_decode_str;
use rustix::process::{Resource, getrlimit};
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The most concurrent uploads and downloads. A sixteenth of the open-file limit applies instead if that is lower.
/// Each transfer also counts against the transport's limit on half-open connections. That limit is at least twice this
/// value, so transfers can use at most half of it.
const TRANSFERS_MAX: u64 = 512;
/// The most bytes of an upload that are held in memory.
const BUFFER_BYTES: usize = 256 << 10;

/// A download is counted in pieces of this size, so one that is cut short is not billed in full.
const PIECE_BYTES: u64 = 256 << 10;
/// How often a running download checks its workspace's state, so that it ends soon after the workspace is suspended or
/// deleted.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The CORS headers of every response. The URL is the only credential, so any origin may use it.
const CORS: &str = "Access-Control-Allow-Origin: *\r\n\
    Access-Control-Expose-Headers: Accept-Ranges, Content-Length, Content-Range, ETag, Range, Retry-After\r\n";
const PREFLIGHT: &str = "Access-Control-Allow-Methods: GET, HEAD, PUT\r\n\
    Access-Control-Allow-Headers: Content-Range, Content-Type, If-Range, Range, *\r\nAccess-Control-Max-Age: 900\r\n";
const CONTENT: &str = "Content-Type: application/octet-stream\r\nX-Content-Type-Options: nosniff\r\n\
    Cache-Control: private\r\nAccept-Ranges: bytes\r\n";

const OK: &str = "200 OK";
const BAD_REQUEST: &str = "400 Bad Request";
const FORBIDDEN: &str = "403 Forbidden";
const CONFLICT: &str = "409 Conflict";
const TOO_LARGE: &str = "413 Content Too Large";

struct Response {
    status: &'static str,
    headers: String,
    body: Option<Download>,
}

/// The part of an object that a response carries.
struct Download {
    name: ObjectName,
    file: File,
    range: Range<u64>,
}

/// An error response for the client, with the cause that is reported to the operator.
struct Refused {
    /// How the blob folder has failed, if that is the reason.
    folder_error: Option<ErrorKind>,
    response: Response,
    cause: Cause,
    /// The workspace under which the refusal is reported if the request never got a `Place` (a permit for one
    /// transfer). Otherwise the workspace is taken from the permit.
    workspace: Workspace,
}

/// Which way a transfer goes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Upload,
    Download,
}

impl Refused {
    fn new(response: impl Into<Response>, cause: Cause) -> Box<Self> {
        Box::new(Self {
            response: response.into(),
            cause,
            workspace: None,
            folder_error: None,
        })
    }
}

impl Response {
    fn new(status: &'static str, headers: impl Into<String>) -> Self {
        Self {
            status,
            headers: headers.into(),
            body: None,
        }
    }

    fn unavailable() -> Self {
        Self::new("503 Service Unavailable", "Retry-After: 5\r\n")
    }

    /// A response that reports how many bytes of an upload have arrived.
    fn received(status: &'static str, bytes: u64) -> Self {
        let range = bytes
            .checked_sub(1)
            .map(|last| format!("Range: bytes=0-{last}\r\n"));
        Self::new(status, range.unwrap_or_default())
    }
}

impl From<&'static str> for Response {
    fn from(status: &'static str) -> Self {
        Self::new(status, "")
    }
}

/// Converts an I/O error of the blob folder to the HTTP error response for the client.
impl From<io::Error> for Box<Refused> {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::InvalidInput => Refused::new(BAD_REQUEST, Cause::ObjectSizeChanged),
            ErrorKind::ResourceBusy => Refused::new(CONFLICT, Cause::ObjectBusy),
            kind => {
                let mut refused = Refused::new(Response::unavailable(), Cause::ObjectStoreUnavailable);
                refused.folder_error = Some(kind);
                refused
            }
        }
    }
}

/// Logs that the blob `folder` has failed a transfer. The path within it is left out, because that names a workspace.
fn warn_of_failure(kind: ErrorKind, folder: &Path) {
    let advice = (kind == ErrorKind::PermissionDenied)
        .then_some("something in the folder belongs to another user: run chown -R on it");
    tracing::warn!(%kind, folder = %Safe(folder.display()), advice, "the blob directory failed a transfer");
}

/// The state of the upload and download endpoints.
pub(super) struct Endpoints {
    /// A weak reference, since `Media` holds the shards' mailboxes and the shards hold these endpoints.
    media: Weak<Media>,
    store: Arc<BlobStore>,
    records: Arc<dyn Store>,
    /// A signer for each accepted key.
    signers: Vec<UrlSigner>,
    read_only: bool,
    /// Whether `records` is on this machine, and so answers reads also while it has a problem, such as a full disk.
    is_local: bool,
    calls: Arc<CallTable>,
    places: Places,
}

impl Endpoints {
    pub(super) fn new(
        media: Weak<Media>,
        store: Arc<BlobStore>,
        records: Arc<dyn Store>,
        keys: &[[u8; 32]],
        read_only: bool,
        is_local: bool,
        calls: Arc<CallTable>,
    ) -> Self {
        // A transfer has up to two files open besides its socket, so the number of transfers is also bounded by the
        // open-file limit.
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self {
            media,
            store,
            records,
            signers: keys.iter().copied().map(UrlSigner::new).collect(),
            read_only,
            is_local,
            calls,
            places: Places::new(TRANSFERS_MAX.min(descriptors / 16) as usize),
        }
    }

    /// Whether the store with the workspaces' records can be read now. While a database is down, callers skip their
    /// lookups, so that transfers go on.
    fn has_records(&self) -> bool {
        self.is_local || self.records.health().problem().is_none()
    }

    /// Whether the workspace's state is known to forbid the transfer.
    fn is_barred(&self, name: &ObjectName, direction: Direction) -> bool {
        let is_upload = direction == Direction::Upload;
        self.has_records() && allows_transfer(&*self.records, name, is_upload) == Ok(false)
    }

    /// Whether an upload of `bytes` may be kept. It may unless the store answers that nothing would count it.
    fn is_expected(&self, name: &ObjectName, bytes: u64, workspace: &Workspace) -> bool {
        let references = References(&*self.records);
        !self.has_records() || references.expects_upload(name, bytes, workspace.as_ref()) != Ok(false)
    }

    fn workspace_of(&self, name: &ObjectName) -> Workspace {
        if !spells_out_workspace(name) && !self.has_records() {
            return None;
        }
        References(&*self.records).user_of(name).ok().flatten()
    }

    /// Takes a `Place`, the permit for one concurrent transfer, or returns `None` if the transfer must be refused. If
    /// this transfer is refused, or interrupts another to make room, a refusal is counted for the workspace that lost.
    fn take_place(&self, media: &Media, name: &ObjectName, exchange: &mut HttpExchange) -> Option<Place<'_>> {
        let count_loss = |loser| media.count_refusal(loser, Limit::Transfers);
        let place = self
            .places
            .take(self.workspace_of(name), exchange.interrupter(), count_loss)?;
        exchange.pace_in(place.pacing_turn.clone());
        Some(place)
    }

    /// Checks a request and carries it out, except for sending the response. The transfer's `Place`, its share of the
    /// limit on concurrent transfers, is put into `place`, so that the caller can hold it until the response is sent.
    fn respond<'a>(
        &'a self,
        media: &Media,
        head: &RequestHead,
        exchange: &mut HttpExchange,
        place: &mut Option<Place<'a>>,
    ) -> Result<Response, Box<Refused>> {
        match head.method.as_str() {
            "GET" | "HEAD" | "PUT" => {}
            "OPTIONS" => return Ok(Response::new("204 No Content", PREFLIGHT)),
            _ => {
                let response = Response::new("405 Method Not Allowed", "Allow: GET, HEAD, PUT, OPTIONS\r\n");
                return Err(Refused::new(response, Cause::WrongHttpMethod));
            }
        }

        let directory = self
            .store
            .as_directory()
            .ok_or_else(|| Refused::new(Response::unavailable(), Cause::ObjectStoreUnavailable))?;

        let (grant, signature) = parse_target(&head.target, head.method == "PUT")
            .ok_or_else(|| Refused::new(BAD_REQUEST, Cause::UrlMalformed))?;
        let is_valid_at = |time_s| {
            self.signers
                .iter()
                .any(|signer| signer.verify(&grant, signature, time_s))
        };
        // Verifying as if the time were the URL's expiry fails only for a forged URL, not for an expired one.
        if !is_valid_at(grant.expires_s) {
            return Err(Refused::new(FORBIDDEN, Cause::UrlSignatureInvalid));
        }
        if !is_valid_at(now_ms() / 1000) {
            // The signature is genuine, so this refusal can be attributed to the workspace in the object's name.
            return Err(self.refused_without_place(FORBIDDEN, Cause::UrlExpired, &grant.name));
        }

        // The place is taken after the signature check, since only the signature proves which workspace the transfer
        // belongs to. It is taken before the workspace's state is read, so that the limit on transfers also bounds
        // those reads of the store.
        *place = self.take_place(media, &grant.name, exchange);
        let Some(Place { workspace, .. }) = place else {
            return Err(self.refused_without_place(
                Response::unavailable(),
                Cause::TooManyTransfers,
                &grant.name,
            ));
        };
        let direction = if head.method == "PUT" {
            Direction::Upload
        } else {
            Direction::Download
        };
        if self.is_barred(&grant.name, direction) {
            return Err(Refused::new(FORBIDDEN, Cause::TransferBarred));
        }

        // The frames of any call at the client's address share the network's queues with this transfer, whichever group
        // the call belongs to.
        let calls = self.calls.clone();
        exchange.keep_queues_short(Box::new(move |source, mono_ms| {
            calls.has_media_at(source, mono_ms)
        }));

        match grant.access {
            Access::Get => download(directory, &grant.name, head),
            Access::Put(_) if self.read_only => {
                Err(Refused::new(Response::unavailable(), Cause::RelayReadOnly))
            }
            Access::Put(total) => upload(
                directory,
                &grant.name,
                total,
                head,
                exchange,
                Moved::new(media, &grant.name, workspace.clone()),
                &|| self.is_expected(&grant.name, total, workspace),
            ),
        }
    }

    /// Builds the refusal of a request that has a valid signature but holds no transfer permit (`Place`). The refusal
    /// is attributed to a workspace only if the object's name shows it, to avoid a read of the store.
    fn refused_without_place(
        &self,
        response: impl Into<Response>,
        cause: Cause,
        name: &ObjectName,
    ) -> Box<Refused> {
        let mut refused = Refused::new(response, cause);
        if spells_out_workspace(name) {
            refused.workspace = self.workspace_of(name);
        }
        refused
    }
}

/// Whether the object's name contains the name of its workspace. It does not for a part of a multipart upload, or if it
/// has a hash in place of the workspace's name. In those two cases the workspace has to be looked up in the store.
fn spells_out_workspace(name: &ObjectName) -> bool {
    name.split()
        .is_some_and(|(prefix, ..)| ObjectName::realm_hash(prefix).is_none())
}

impl BulkService for Endpoints {
    fn serves(&self, path: &str) -> bool {
        match path.matches('/').count() {
            3 => path.starts_with("/blob-part/"),
            4.. => path.starts_with("/blob/"),
            _ => false,
        }
    }

    fn serve(&self, head: &RequestHead, exchange: &mut HttpExchange) -> io::Result<()> {
        // `Media` is gone only once the relay is stopping.
        let media = self.media.upgrade().ok_or(ErrorKind::NotConnected)?;
        // `respond` takes a place among the concurrent transfers, which is held here until the body has been sent.
        let mut place = None;
        let outcome = self.respond(&media, head, exchange, &mut place);
        let response = outcome.unwrap_or_else(|refused| {
            if let (Some(kind), Some(directory)) = (refused.folder_error, self.store.as_directory()) {
                warn_of_failure(kind, directory.path());
            }
            let workspace = place.as_ref().and_then(|place| place.workspace.clone());
            // This only records the refusal for the operator. The response is sent below.
            exchange.refuse(refused.cause, workspace.or(refused.workspace));
            refused.response
        });

        let bytes = response
            .body
            .as_ref()
            .map_or(0, |body| body.range.end - body.range.start);
        exchange.respond(response.status, &(response.headers + CORS), bytes)?;

        if let Some(Download { name, file, range }) = response.body
            && head.method == "GET"
        {
            let workspace = place.as_ref().and_then(|place| place.workspace.clone());
            let mut meter = Moved::new(&media, &name, workspace.clone());
            let mut checked = Instant::now();
            for start in range.clone().step_by(PIECE_BYTES as usize) {
                if checked.elapsed() >= CHECK_EVERY {
                    if self.is_barred(&name, Direction::Download) {
                        exchange.refuse(Cause::TransferBarred, workspace);
                        return Err(ErrorKind::PermissionDenied.into());
                    }
                    checked = Instant::now();
                }

                let end = range.end.min(start + PIECE_BYTES);
                exchange.send_file(&file, start..end)?;
                meter.sent(end - start);
            }
        }
        Ok(())
    }
}

/// Parses a request's path and query into the access that the URL claims to grant, and its signature. The signature is
/// not verified here.
fn parse_target(target: &str, is_put: bool) -> Option<(Grant, &str)> {
    let (path, query) = target.split_once('?')?;
    let name = match path.strip_prefix("/blob-part/") {
        Some(rest) => format!("_multipart/{}", rest.replacen('/', "/part-", 1)),
        None => path.strip_prefix("/blob/")?.to_owned(),
    };

    let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name));
    let grant = Grant {
        name: ObjectName::parse(&percent_decode_str(&name).decode_utf8().ok()?)?,
        access: if is_put {
            Access::Put(parameter("len=").unwrap_or("0").parse().ok()?)
        } else {
            Access::Get
        },
        expires_s: parameter("exp=")?.parse().ok()?,
    };
    Some((grant, parameter("sig=")?))
}

fn download(directory: &Directory, name: &ObjectName, head: &RequestHead) -> Result<Response, Box<Refused>> {
    let file = directory
        .file(name)?
        .ok_or_else(|| Refused::new("404 Not Found", Cause::ObjectNotFound))?;

    let total = file.metadata()?.len();
    let tag = entity_tag(name);
    let headers = format!("{CONTENT}ETag: {tag}\r\n");

    let asked = match head.header("range") {
        Some(range) if head.header("if-range").is_none_or(|known| known == tag) => parse_range(range, total),
        _ => None,
    };
    let (status, headers, range) = match asked {
        None => (OK, headers, 0..total),
        Some(range) if range.is_empty() => {
            let response = Response::new(
                "416 Range Not Satisfiable",
                format!("Content-Range: bytes */{total}\r\n"),
            );
            return Err(Refused::new(response, Cause::RangeInvalid));
        }
        Some(range) => {
            let headers = format!(
                "{headers}Content-Range: bytes {}-{}/{total}\r\n",
                range.start,
                range.end - 1
            );
            ("206 Partial Content", headers, range)
        }
    };

    Ok(Response {
        status,
        headers,
        body: Some(Download {
            name: name.clone(),
            file,
            range,
        }),
    })
}

/// The object's `ETag`: the last part of its name, which is the hash of its content.
fn entity_tag(name: &ObjectName) -> String {
    format!("\"{}\"", name.as_str().rsplit('/').next().unwrap_or_default())
}

/// Parses a `Range` header with a single byte range, for an object of `total` bytes. The result is empty if the range
/// is outside the object. Any other header gives `None` and is ignored, as RFC 9110 allows.
fn parse_range(header: &str, total: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => Some(total.saturating_sub(suffix.parse().ok()?)..total),
        (first, "") => Some(first.parse().ok()?..total),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
            (first <= last).then(|| first..total.min(last.saturating_add(1)))
        }
    }
}

/// Stores the body of a PUT, which is the whole object or the rest of it, and counts its bytes in `meter`. A PUT with
/// `Content-Range: bytes */TOTAL` stores nothing, and is told how much has arrived. `is_expected` tells whether the
/// upload still has its workspace and its record.
fn upload(
    directory: &Directory,
    name: &ObjectName,
    total: u64,
    head: &RequestHead,
    exchange: &mut HttpExchange,
    meter: Moved<'_>,
    is_expected: &dyn Fn() -> bool,
) -> Result<Response, Box<Refused>> {
    let declared = exchange.body_bytes();
    if declared.is_some_and(|bytes| bytes > PART_BYTES) {
        return Err(Refused::new(TOO_LARGE, Cause::ObjectSizeInvalid));
    }

    let stored = Response::new(OK, format!("ETag: {}\r\n", entity_tag(name)));
    let from = match head.header("content-range") {
        None => 0,
        Some(range) if range == format!("bytes */{total}") => {
            return Ok(match directory.received(name, total)? {
                received if received == total => stored,
                received => Response::received("308 Resume Incomplete", received),
            });
        }
        Some(range) => {
            parse_remainder(range, total).ok_or_else(|| Refused::new(BAD_REQUEST, Cause::RangeInvalid))?
        }
    };

    if declared.is_some_and(|bytes| bytes != total - from) {
        return Err(Refused::new(BAD_REQUEST, Cause::ObjectSizeChanged));
    }
    // Only a resumed upload builds on what has arrived. One that starts at 0 sends the whole object again.
    // No URL is issued for an empty object or part, so `total` is never 0.
    let received = if from > 0 {
        directory.received(name, total)?
    } else {
        0
    };
    if received == total {
        return Ok(stored);
    }

    // A part's bytes go straight into the file that its multipart upload shares, so it is checked before they arrive.
    if name.as_part().is_some() && !is_expected() {
        return Err(not_reserved());
    }
    let mut upload = directory
        .upload(name, from, total)?
        .ok_or_else(|| Refused::new(Response::received(CONFLICT, received), Cause::RangeInvalid))?;

    let created = match receive(&mut upload, total, exchange, meter) {
        Ok(()) if is_expected() => upload.finish().map_err(Box::<Refused>::from),
        Ok(()) => {
            upload.discard();
            directory.withdraw(name, false)?;
            // A repeated upload changes nothing, so it succeeds even if a restore has left its object without a record.
            let is_repeated = directory.file(name)?.is_some();
            return if is_repeated {
                Ok(stored)
            } else {
                Err(not_reserved())
            };
        }
        // Dropping the upload keeps the bytes received so far, for the client to resume from.
        Err(refused) if refused.cause == Cause::TransferInterrupted => {
            drop(upload);
            Err(refused)
        }
        Err(refused) => {
            upload.discard();
            Err(refused)
        }
    };

    // A deletion may have run since the last look, and has then missed what this upload has left in the folder.
    if !is_expected() {
        directory.withdraw(name, matches!(created, Ok(true)))?;
        return Err(not_reserved());
    }
    created.map(|_| stored)
}

fn not_reserved() -> Box<Refused> {
    Refused::new(FORBIDDEN, Cause::UploadNotReserved)
}

/// Writes the body of a PUT to `upload`, an object or part of `total` bytes, and counts it in `meter`.
fn receive(
    upload: &mut Upload<'_>,
    total: u64,
    exchange: &mut HttpExchange,
    mut meter: Moved<'_>,
) -> Result<(), Box<Refused>> {
    // The extra byte has room for the start of a body that is too long, which `write` refuses.
    let mut buffer = vec![0; BUFFER_BYTES.min(total as usize + 1)];
    loop {
        let read = match exchange.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(read) => read,
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                return Err(Refused::new(BAD_REQUEST, Cause::BodyMalformed));
            }
            Err(_) => return Err(Refused::new(BAD_REQUEST, Cause::TransferInterrupted)),
        };
        meter.received(read as u64);

        // While the relay is busy, the upload is synced in small pieces, so as not to delay the message log's syncs.
        upload.write(&buffer[..read], exchange.is_paced())?;
    }
}

/// Parses the `Content-Range` of a resumed upload, and returns its first offset. `None` unless the range extends to the
/// end of an object of `total` bytes.
fn parse_remainder(header: &str, total: u64) -> Option<u64> {
    let first = header
        .strip_prefix("bytes ")?
        .strip_suffix(&format!("-{}/{total}", total.checked_sub(1)?))?;
    first.parse().ok().filter(|first| *first < total)
}
