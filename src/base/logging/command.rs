//! The log of a command that does not serve: its store's warnings and errors, in the form of the command's own messages.
//!
//! Like those messages, they go to the operator's standard error and are not scrubbed, so their paths stay readable.

use super::{Destination, StoreErrors, say};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::FormatFields as _;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::Context;

/// The targets under which the embedded store, the database and the object stores log.
const STORES: [&str; 3] = ["drover_storage", "drover_backends", StoreErrors::TARGET];

pub(super) fn destination() -> Destination {
    let filter = Targets::new().with_targets(STORES.map(|target| (target, Level::WARN)));
    Messages.and_then(filter).boxed()
}

/// Prints each event as a line such as `drover: warning: MESSAGE FIELD=VALUE`.
struct Messages;

impl<S: Subscriber> Layer<S> for Messages {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let label = if level == Level::ERROR { "error" } else { "warning" };

        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = DefaultFields::new().format_fields(Writer::new(&mut text), event);
        say(level, format_args!("{label}: {text}"));
    }
}
