//! A safe wrapper around one io_uring and its pools of receive buffers. This module with its children,
//! [`crate::driver::tcp_state`] and [`crate::driver::steer`] hold all unsafe code of the crate. Safety rests on these
//! invariants:
//!
//! - *Memory the kernel reads or writes during one call* (payloads to send and their headers, a descriptor's number) is
//!   borrowed for a call that returns only when the kernel has completed every entry that uses it ([`Ring::send_each`],
//!   [`Ring::send_packets`], [`Ring::register_file`]). Entries that were not submitted because the ring has failed are never submitted later: a
//!   failed ring is not entered again, and dropping a ring submits nothing. Nor can a panic leave such a call: it
//!   aborts the process ([`AbortOnUnwind`]).
//! - *Memory the kernel writes at any time* (the buffers) belongs to a pool, is touched by nobody between its being
//!   provided and the completion that names it, and outlives the pool's registration.
//! - All other operations reference no memory, or only a static.

#![expect(unsafe_code)]

mod pool;
mod udp;

pub(super) use udp::PacketPool;

use crate::driver::locked;
use crate::driver::udp::SendMeta;
use bytes::BytesMut;
use io_uring::types::{CancelBuilder, Fd, Fixed, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue};
use pool::{BUFFERS_MIN, Pool};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::mem;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

/// The buffer group ID of the stream sockets' pool.
const STREAM_POOL: u16 = 0;
/// The size of a buffer of the stream sockets' pool.
const BUFFER_BYTES: usize = 16_384;
/// After a receive, the unused rest of its buffer is provided to the kernel again if it has at least this many bytes.
const REUSABLE_BYTES_MIN: usize = 4_096;
/// The pool of receive buffers can grow to one buffer for this many slots in the table of registered files.
/// The pool runs out only if as many sockets as it has buffers receive data in the same turn.
const FILES_PER_BUFFER: usize = 8;
/// With these flags a send completes at once, or fails.
const SEND_FLAGS: i32 = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;

/// An operation's `user_data`, which comes back with its completions.
pub(super) type Tag = u64;
/// Tag of operations whose completion is ignored.
const IGNORED: Tag = u64::MAX;
/// The tag of operations whose completions are awaited by the method that submits them. The low bits hold the
/// operation's index within its batch.
const AWAITED: Tag = 0xff << 56;

/// An index into the ring's table of registered files; not a descriptor of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct File(u32);

/// A completion. It cannot be copied, because it is the proof that the kernel has filled a buffer. Taking that buffer a
/// second time would expose uninitialised bytes.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) tag: Tag,
    /// The system call's result.
    result: i32,
    flags: u32,
}

impl Done {
    /// What the system call would have returned.
    pub(super) fn result(&self) -> io::Result<u32> {
        u32::try_from(self.result).map_err(|_| io::Error::from_raw_os_error(-self.result))
    }

    /// Whether more completions of this operation follow.
    pub(super) fn has_more(&self) -> bool {
        cqueue::more(self.flags)
    }
}

/// One file's part of a batched send: a range of the batch's slices.
pub(super) struct Send {
    pub(super) file: File,
    pub(super) from: usize,
    pub(super) to: usize,
    /// Sets `MSG_EOR`, so that the kernel does not append the next send to this one's TCP segment. Appended bytes would
    /// escape the socket's limit on unsent bytes.
    pub(super) is_apart: bool,
}

/// An io_uring instance and its receive pools.
pub(super) struct Ring {
    // Declared before `pools`, so that the ring is dropped before the buffers that the kernel writes to.
    uring: IoUring,
    /// The receive pools, by buffer group ID.
    pools: Vec<Pool>,
    done: VecDeque<Done>,
    /// `io_uring_enter` failed, and it is unknown which entries are still queued.
    has_failed: bool,
    /// The message headers of one batch of sends. They are valid only within that batch.
    headers: Vec<libc::msghdr>,
    /// The destination addresses and control messages that `headers` point to during a batch of UDP sends.
    send_metas: Vec<SendMeta>,
    enter_flags: u32,
    sizes: Sizes,
}

/// The ring's queue sizes. Exceeding them loses nothing, but costs more system calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// Size of the submission queue, a power of two.
    pub(super) submissions: u32,
    /// Size of the completion queue, a power of two. Further completions go to the kernel's overflow list.
    pub(super) completions: u32,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            submissions: 1_024,
            completions: 8_192,
        }
    }
}

/// A guard that aborts the process if a panic unwinds while the kernel may access borrowed memory.
struct AbortOnUnwind;

impl Drop for AbortOnUnwind {
    fn drop(&mut self) {
        std::process::abort();
    }
}

impl Ring {
    /// Creates a ring for this thread with room for `files` registered files.
    pub(super) fn new(files: u32, sizes: Sizes) -> io::Result<Self> {
        locked::retry_on_enomem(|| Self::create(files, sizes))
    }

    /// Like `new`, but does not retry if locked memory is short.
    fn create(files: u32, sizes: Sizes) -> io::Result<Self> {
        // Only this thread submits. The kernel defers its work on completions until this thread enters the ring,
        // instead of interrupting it, and flags that such work is pending. An entry that fails does not stop the
        // submission of those behind it.
        let uring: IoUring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_cqsize(sizes.completions)
            .build(sizes.submissions)?;
        uring.submitter().register_files_sparse(files)?;

        let mut enter_flags = EnterFlags::EXT_ARG;
        if uring.params().is_feature_no_iowait() {
            // Waiting for sockets is idle time and must not be accounted as iowait.
            enter_flags |= EnterFlags::NO_IOWAIT;
        }

        let mut ring = Self {
            uring,
            pools: Vec::new(),
            done: VecDeque::new(),
            has_failed: false,
            headers: Vec::new(),
            send_metas: Vec::new(),
            enter_flags: enter_flags.bits(),
            sizes,
        };
        let pool_capacity = files as usize / FILES_PER_BUFFER;
        ring.add_pool(Pool::new(pool_capacity, BUFFER_BYTES, REUSABLE_BYTES_MIN)?)?;
        ring.pools[usize::from(STREAM_POOL)].grow(BUFFERS_MIN);
        Ok(ring)
    }

    /// Registers a pool, and returns its buffer group ID.
    fn add_pool(&mut self, pool: Pool) -> io::Result<u16> {
        let submitter = self.uring.submitter();
        let group = self.pools.len() as u16;
        // SAFETY: the address points to `pool.len()` entries, which live until the pool is unregistered: `Drop` does that
        // before it frees them.
        unsafe { submitter.register_buf_ring_with_flags(pool.address(), pool.len() as u16, group, 0) }?;
        self.pools.push(pool);
        Ok(group)
    }

    /// Queues an entry. It must reference no borrowed memory unless [`Ring::call`] waits for it.
    fn push(&mut self, entry: squeue::Entry) {
        // SAFETY: only this module and its children create entries. Each references no memory, a static, a pool's
        // buffers, or memory that stays borrowed while `call` waits for the entry.
        while unsafe { self.uring.submission().push(&entry) }.is_err() {
            if self.enter(0, None).is_err() {
                return;
            }
        }
    }

    /// Submits the queued entries, waits for `want` new completions, and moves all available ones to `done`.
    fn enter(&mut self, want: usize, timeout: Option<Duration>) -> io::Result<()> {
        if self.has_failed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        let queued = self.uring.submission().len();
        let timespec = timeout.map(Timespec::from);
        let mut args = SubmitArgs::new();
        if let Some(timespec) = &timespec {
            args = args.timespec(timespec);
        }
        let flags = self.enter_flags | EnterFlags::GETEVENTS.bits();
        let submitter = self.uring.submitter();

        // SAFETY: `enter_flags` always contains `EXT_ARG`, which declares the argument to be a `SubmitArgs`. That
        // outlives the call. For the memory that entries reference, see the module's invariants.
        let entered = unsafe { submitter.enter(queued as u32, want as u32, flags, Some(&args)) };
        self.done.extend(self.uring.completion().map(|entry| Done {
            tag: entry.user_data(),
            result: entry.result(),
            flags: entry.flags(),
        }));

        match entered {
            Ok(_) => Ok(()),
            Err(error) => match error.raw_os_error() {
                // Timeout, signal, completion overflow or a temporary lack of memory.
                Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
                _ => {
                    self.has_failed = true;
                    Err(error)
                }
            },
        }
    }

    /// Submits the queued entries, and collects completions for up to the duration `gather`. If no completion has
    /// arrived by then, waits up to `timeout` for one.
    pub(super) fn wait(&mut self, gather: Duration, timeout: Option<Duration>) -> io::Result<()> {
        for pool in &mut self.pools {
            pool.provide_spent();
        }

        if !gather.is_zero() {
            // The kernel's `min_wait` is not used: on Linux 6.18 it sometimes kept sleeping although completions were
            // ready.
            self.enter(self.sizes.completions as usize / 2, Some(gather))?;
        }

        let is_idle = self.done.is_empty() && self.uring.completion().is_empty();
        if is_idle && timeout != Some(Duration::ZERO) {
            self.enter(1, timeout)
        } else if gather.is_zero() {
            // This call has neither gathered nor waited, so the queued entries still have to be submitted.
            self.enter(0, None)
        } else {
            Ok(())
        }
    }

    /// Returns the next completion.
    pub(super) fn next(&mut self) -> Option<Done> {
        loop {
            let done = self.done.pop_front()?;
            if done.tag != IGNORED {
                return Some(done);
            }
        }
    }

    /// Submits an operation that completes immediately, and waits for its result.
    ///
    /// # Safety
    /// The memory that the entry references must be valid until this returns.
    unsafe fn call(&mut self, entry: squeue::Entry) -> io::Result<u32> {
        let abort_on_unwind = AbortOnUnwind;
        let seen = self.done.len();
        self.push(entry.user_data(AWAITED));
        let last = self.await_last(AWAITED, seen);
        mem::forget(abort_on_unwind);
        last?.result()
    }

    /// Waits for the final completion with this tag, skipping the first `seen` entries of `done`. Other completions stay
    /// queued, in order.
    fn await_last(&mut self, tag: Tag, mut seen: usize) -> io::Result<Done> {
        self.enter(0, None)?;
        loop {
            while let Some(done) = self.done.get(seen) {
                let is_last = done.tag == tag && !done.has_more();
                if is_last && let Some(done) = self.done.remove(seen) {
                    return Ok(done);
                }
                seen += 1;
            }
            self.enter(1, None)?;
        }
    }

    /// Starts a multishot accept into registered files, with one completion per connection.
    pub(super) fn accept(&mut self, listener: &TcpListener, tag: Tag) {
        let accept = opcode::AcceptMulti::new(Fd(listener.as_raw_fd())).allocate_file_index(true);
        self.push(accept.build().user_data(tag));
    }

    /// The registered file of the socket that a completed accept has produced.
    pub(super) fn accepted(done: &Done) -> io::Result<File> {
        done.result().map(File)
    }

    /// Starts a multishot poll: it completes at once if the descriptor is readable, and again whenever more data arrives.
    pub(super) fn watch(&mut self, descriptor: &OwnedFd, tag: Tag) {
        let poll = opcode::PollAdd::new(Fd(descriptor.as_raw_fd()), libc::POLLIN as u32).multi(true);
        self.push(poll.build().user_data(tag));
    }

    /// Starts a multishot receive into the pool, with one completion per read ([`Ring::received`]).
    pub(super) fn receive(&mut self, file: File, tag: Tag) {
        self.push(
            opcode::RecvMulti::new(Fixed(file.0), STREAM_POOL)
                .build()
                .user_data(tag),
        );
    }

    /// Receives once into a buffer of the pool.
    pub(super) fn receive_once(&mut self, file: File, tag: Tag) {
        // Length 0 means the size of the buffer.
        let receive = opcode::Recv::new(Fixed(file.0), std::ptr::null_mut(), 0).buf_group(STREAM_POOL);
        self.push(receive.build().flags(squeue::Flags::BUFFER_SELECT).user_data(tag));
    }

    /// Takes the data that a completed receive has delivered. `None` if it used no buffer, as after an error.
    pub(super) fn received(&mut self, done: Done) -> Option<BytesMut> {
        let buffer = cqueue::buffer_select(done.flags)?;
        Some(self.pools[usize::from(STREAM_POOL)].take(buffer, done.result.max(0) as usize))
    }

    /// Returns the number of receive buffers for stream sockets, and how often one of them had to be allocated anew.
    pub(super) fn buffers(&self) -> (usize, u64) {
        self.pools[usize::from(STREAM_POOL)].counts()
    }

    /// Doubles the number of receive buffers for stream sockets, up to `most`.
    pub(super) fn grow_pool(&mut self, most: usize) {
        let (buffers, _) = self.buffers();
        self.pools[usize::from(STREAM_POOL)].grow((buffers * 2).min(most.max(buffers)));
    }

    /// Starts a one-shot poll for writability.
    pub(super) fn await_writable(&mut self, file: File, tag: Tag) {
        let poll = opcode::PollAdd::new(Fixed(file.0), libc::POLLOUT as u32);
        self.push(poll.build().user_data(tag));
    }

    /// Cancels the operation with this tag. Its final completion still arrives.
    pub(super) fn cancel(&mut self, tag: Tag) {
        self.push(skip_success(opcode::AsyncCancel::new(tag).build()));
    }

    /// Cancels the operation with this tag and waits until it has ended. Its completions stay queued in order, though a
    /// final `ECANCELED` may be dropped.
    pub(super) fn cancel_now(&mut self, tag: Tag) -> io::Result<()> {
        self.cancel(tag);
        // The last completion may be there already.
        let is_last = |done: &Done| done.tag == tag && !done.has_more();
        if self.done.iter().any(is_last) {
            return Ok(());
        }
        let last = self.await_last(tag, self.done.len())?;
        if last.result != -libc::ECANCELED {
            self.done.push_back(last);
        }
        Ok(())
    }

    /// Removes all queued completions with this tag and passes them to `each`.
    pub(super) fn take_all(&mut self, tag: Tag, mut each: impl FnMut(&mut Self, Done)) {
        for _ in 0..self.done.len() {
            let Some(done) = self.done.pop_front() else { return };
            if done.tag == tag {
                each(self, done);
            } else {
                self.done.push_back(done);
            }
        }
    }

    /// Sets a TCP option with the next submission. A failure is ignored.
    pub(super) fn set_tcp_option(&mut self, file: File, option: i32, value: &'static u32) {
        let set = opcode::SetSockOpt::new(
            Fixed(file.0),
            libc::IPPROTO_TCP as u32,
            option as u32,
            std::ptr::from_ref(value).cast(),
            size_of_val(value) as u32,
        );
        self.push(skip_success(set.build()));
    }

    /// Shuts down the write side with a plain system call. io_uring's shutdown operation is not used because it runs on
    /// a kernel worker thread, which looks the file up later, when its index may already belong to another connection.
    pub(super) fn end_write(&mut self, file: File) -> io::Result<()> {
        TcpStream::from(self.install(file)?).shutdown(Shutdown::Write)
    }

    /// Closes the file. An operation in flight keeps the socket open until it completes.
    pub(super) fn close(&mut self, file: File) {
        self.push(skip_success(opcode::Close::new(Fixed(file.0)).build()));
    }

    /// Moves a descriptor into the table of registered files.
    pub(super) fn register_file(&mut self, descriptor: OwnedFd) -> io::Result<File> {
        let mut number: RawFd = descriptor.as_raw_fd();
        let anywhere = -1; // IORING_FILE_INDEX_ALLOC
        let entry = opcode::FilesUpdate::new(&raw mut number, 1).offset(anywhere);
        // SAFETY: `number` outlives the call; the kernel writes the file's index into it.
        unsafe { self.call(entry.build()) }?;
        Ok(File(number as u32))
    }

    /// Creates a process descriptor for a file, which also stays registered.
    pub(super) fn install(&mut self, file: File) -> io::Result<OwnedFd> {
        let cloexec = 0;
        // SAFETY: the entry references no memory.
        let number = unsafe { self.call(opcode::FixedFdInstall::new(Fixed(file.0), cloexec).build()) }?;
        // SAFETY: the kernel has just made this descriptor for us, and nobody else knows its number.
        Ok(unsafe { OwnedFd::from_raw_fd(number as RawFd) })
    }

    /// Sends on several files without blocking, in as few system calls as possible. Appends the results to `sent` in
    /// order.
    pub(super) fn send_each(
        &mut self,
        sends: &[Send],
        slices: &[IoSlice<'_>],
        sent: &mut Vec<io::Result<usize>>,
    ) {
        self.in_batches(sends, sent, |ring, batch, sent| {
            ring.send_batch(batch, slices, sent)
        });
    }

    /// Splits `sends` into batches that fit in the submission queue, and calls `send` with each batch and the entries
    /// of `sent` that take its results. Those entries start out as errors, and stay so if the ring has failed.
    fn in_batches<T>(
        &mut self,
        sends: &[T],
        sent: &mut Vec<io::Result<usize>>,
        mut send: impl FnMut(&mut Self, &[T], &mut [io::Result<usize>]),
    ) {
        for batch in sends.chunks(self.sizes.submissions as usize / 2) {
            let first = sent.len();
            sent.extend(batch.iter().map(|_| Err(io::ErrorKind::BrokenPipe.into())));
            // Submit queued entries until the submission queue has room for the whole batch.
            while !self.has_failed && self.room() < batch.len() {
                let _ = self.enter(0, None);
            }
            if !self.has_failed {
                send(self, batch, &mut sent[first..]);
            }
        }
    }

    /// Free entries in the submission queue.
    fn room(&mut self) -> usize {
        let submission = self.uring.submission();
        submission.capacity() - submission.len()
    }

    /// Queues one send for each of `batch`, submits them together, and puts their results into `sent`.
    fn send_batch(&mut self, batch: &[Send], slices: &[IoSlice<'_>], sent: &mut [io::Result<usize>]) {
        let abort_on_unwind = AbortOnUnwind;
        self.headers.clear();
        // Reserved up front, so that no header moves once an entry points to it.
        self.headers.reserve(batch.len());

        let mut left = 0;
        for (number, send) in batch.iter().enumerate() {
            let file = Fixed(send.file.0);
            // `MSG_EOR` keeps the kernel from appending the next send to this one's TCP segment.
            let flags = SEND_FLAGS | if send.is_apart { libc::MSG_EOR } else { 0 };
            let entry = match &slices[send.from..send.to] {
                [one] => opcode::Send::new(file, one.as_ptr(), one.len() as u32)
                    .flags(flags)
                    .build(),
                many => {
                    // SAFETY: all zeros is a valid `msghdr`, with null pointers and zero lengths.
                    let mut header: libc::msghdr = unsafe { mem::zeroed() };
                    // An `IoSlice` has the layout of an `iovec`, by its documentation.
                    header.msg_iov = many.as_ptr().cast_mut().cast();
                    header.msg_iovlen = many.len();
                    self.headers.push(header);
                    let header = self.headers.last().map_or(std::ptr::null(), std::ptr::from_ref);
                    opcode::SendMsg::new(file, header).flags(flags as u32).build()
                }
            };
            let entry = entry.user_data(AWAITED | number as Tag);

            // SAFETY: the payloads and slices are borrowed, and the headers untouched, until this function returns, and
            // `await_sends` waits for all completions. If the ring fails instead, unsubmitted entries are never
            // submitted, and submitted ones have finished: `MSG_DONTWAIT` forbids the kernel to defer them.
            let queued = unsafe { self.uring.submission().push(&entry) };
            // `in_batches` has made room for the whole batch. An entry that did not fit would keep its error in `sent`.
            if queued.is_ok() {
                left += 1;
            }
        }

        self.await_sends(left, sent);
        mem::forget(abort_on_unwind);
    }

    /// Submits `left` queued sends and collects their results. Returns early only if the ring fails.
    fn await_sends(&mut self, mut left: usize, sent: &mut [io::Result<usize>]) {
        let mut seen = self.done.len();
        let mut want = 0;
        while left > 0 && self.enter(want, None).is_ok() {
            // Removes this batch's completions in one pass; the others keep their order.
            let mut kept = seen;
            for at in seen..self.done.len() {
                let done = &self.done[at];
                if done.tag & AWAITED == AWAITED && done.tag != IGNORED {
                    sent[(done.tag & !AWAITED) as usize] = done.result().map(|bytes| bytes as usize);
                    left -= 1;
                } else {
                    self.done.swap(kept, at);
                    kept += 1;
                }
            }
            self.done.truncate(kept);
            seen = kept;
            want = 1;
        }
    }
}

/// Suppresses the entry's completion on success, and tags it so that a failure is ignored.
fn skip_success(entry: squeue::Entry) -> squeue::Entry {
    entry.flags(squeue::Flags::SKIP_SUCCESS).user_data(IGNORED)
}

impl Drop for Ring {
    /// Cancels all operations, so that the files are closed when this returns and not some time later.
    fn drop(&mut self) {
        let submitter = self.uring.submitter();
        let _ = submitter.register_sync_cancel(None, CancelBuilder::any());

        // Runs the cancelled operations' deferred work, such as releasing their files. Submits nothing.
        let args = SubmitArgs::new();
        let flags = self.enter_flags | EnterFlags::GETEVENTS.bits();
        // SAFETY: as in `enter`.
        let _ = unsafe { submitter.enter(0, 0, flags, Some(&args)) };

        let _ = submitter.unregister_files();
        for (group, pool) in (0..).zip(self.pools.drain(..)) {
            if submitter.unregister_buf_ring(group).is_err() {
                // Not known to happen. The kernel may still write into the pool, so it is leaked.
                mem::forget(pool);
            }
        }
    }
}
