//! Where the protocols' `import` modules put the records that they build.

use drover_storage::Partition;
use drover_storage::archive::Item;
use drover_storage::control::Write;
use drover_storage::stream::Append;

/// Receives the items of an archive.
pub trait Sink {
    /// Takes one item. A sink that can fail stores its error, for the code that created the sink to check later.
    fn item(&mut self, item: Item<'_>);
}

/// Passes a control record to `sink`.
pub(crate) fn control(sink: &mut dyn Sink, partition: &Partition, write: &Write) {
    sink.item(Item::Control {
        partition: &partition.name().0,
        key: &write.key,
        value: write.value.as_deref().unwrap_or_default(),
    });
}

/// Passes a record of a stream to `sink`.
pub(crate) fn record(sink: &mut dyn Sink, append: &Append) {
    sink.item(Item::Record {
        stream: append.stream,
        seq: append.seq,
        id: append.id,
        budget_bytes: append.budget_bytes,
        bytes: &append.bytes,
    });
}
