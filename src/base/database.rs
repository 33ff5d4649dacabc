//! The readiness check of an open store.

use drover_storage::{Partition, RealmId, Store};
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a store may take to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the store reports no problem and answers a read. The error text contains no path or address.
pub(crate) async fn probe(store: &dyn Store) -> Result<(), String> {
    if let Some(problem) = store.health().problem() {
        let cause = store.cause().unwrap_or_else(|| problem.to_owned());
        return Err(crate::os::inodes::explain(&cause).into_owned());
    }

    let (sender, receiver) = oneshot::channel();
    let done = Box::new(move |answer: Result<_, _>| {
        let _ = sender.send(answer.is_ok());
    });
    store.get(Partition::main(RealmId("probe".into())), b"probe".to_vec(), done);

    match tokio::time::timeout(PROBE_TIMEOUT, receiver).await {
        Ok(Ok(true)) => Ok(()),
        _ => Err(match store.cause() {
            Some(cause) => format!("a read was not answered: {cause}"),
            None => "a read was not answered".to_owned(),
        }),
    }
}
