//! Reading a namespace from the store: its records, then the head and index of each queue.

use super::context::{Context, Pending};
use super::namespace::Namespace;
use super::queue::stream;
use super::records::{Change, MemberKind, QueueKey};
use crate::core::{Answer, Request};
use drover_storage::{Partition, StoreError};

const INDEX_PAGE: usize = 4096;

pub(super) struct Loading {
    pub(super) namespace: Namespace,
    /// A stack of the queues still to read. Each has its member's index, or `None` if the member was removed and the
    /// queue is to be purged.
    queues: Vec<(QueueKey, Option<usize>)>,
    /// The queues whose purge a crash interrupted, each with its highest sequence number, through which it is deleted.
    purges: Vec<(QueueKey, u64)>,
}

impl Loading {
    pub(super) fn start(namespace: Namespace, cx: &mut Context) {
        let request = Request::Load(Partition::main(namespace.realm.clone()));
        cx.ask(
            Pending::Load(Box::new(Self {
                namespace,
                queues: Vec::new(),
                purges: Vec::new(),
            })),
            request,
        );
    }

    /// Handles an answer of the store. While a further request is needed, `self` is kept under that request's id and
    /// the result is `None`. Otherwise returns the namespace, with `failed` set if it could not be loaded.
    pub(super) fn answered(mut self: Box<Self>, answer: Answer, cx: &mut Context) -> Option<Namespace> {
        if !self.namespace.is_served(&cx.shard.placement) {
            self.namespace.stop(cx);
            return Some(self.namespace);
        }
        match self.step(answer, cx) {
            Ok(Some(request)) => {
                let realm = self.namespace.realm.clone();
                cx.read_for(&realm, Pending::Load(self), request);
                return None;
            }
            Ok(None) => {
                cx.shard.usage.forget(&self.namespace.realm);
                for member in &mut self.namespace.members {
                    cx.shard.usage.update(&mut member.counted, member.queue.stored());
                }

                for (queue, head) in self.purges {
                    self.namespace.purge(queue, head, cx);
                }
            }
            Err(_) => self.namespace.fail(cx),
        }
        Some(self.namespace)
    }

    /// Applies one answer of the store. Returns the next request, or `None` once the namespace is complete.
    fn step(&mut self, answer: Answer, cx: &mut Context) -> Result<Option<Request>, StoreError> {
        let namespace = &mut self.namespace;
        let index = |queue, from| {
            Ok(Some(Request::Index {
                stream: stream(queue),
                from,
                max: INDEX_PAGE,
            }))
        };

        // The queue that is being loaded is popped here. It is pushed back if it needs a further store request.
        match (answer, self.queues.pop()) {
            (Answer::Load(records), _) => {
                for (key, value) in records? {
                    match Change::decode(&key, &value).ok_or(StoreError::Damaged)? {
                        Change::SetPurgeMark(queue) | Change::ClearPurgeMark(queue) => {
                            let no_member = None;
                            self.queues.push((queue, no_member));
                        }
                        change => namespace.apply(change, cx),
                    }
                }

                // A device that awaits authorization has never had a message, so its queue is not read.
                let members = namespace
                    .members
                    .iter()
                    .enumerate()
                    .filter(|(_, member)| !member.is(MemberKind::Pending));
                self.queues
                    .extend(members.map(|(at, member)| (member.record.queue, Some(at))));
            }
            // A queue without a member is deleted up to and including its head, so its index is not needed.
            (Answer::Head(head), Some((queue, None))) => self.purges.push((queue, head?.unwrap_or(0))),
            (Answer::Head(head), Some((queue, Some(at)))) => {
                if let Some(head) = head? {
                    namespace.members[at].queue.head = head;
                    self.queues.push((queue, Some(at)));
                    return index(queue, 0);
                }
            }
            (Answer::Index(entries), Some((queue, Some(at)))) => {
                let entries = entries?;
                for entry in &entries {
                    namespace.members[at].queue.restore(entry);
                }
                // A full page may be followed by another.
                if let Some(last) = entries.get(INDEX_PAGE - 1) {
                    self.queues.push((queue, Some(at)));
                    return index(queue, last.seq + 1);
                }
            }
            _ => return Err(StoreError::Unknown),
        }

        // `Request::Take` makes this node the writer of the next queue's stream. Its answer is the `Answer::Head` that
        // is handled above.
        let take = |queue| Request::Take(namespace.realm.clone(), stream(queue), namespace.generation);
        Ok(self.queues.last().map(|(queue, _)| take(*queue)))
    }
}
