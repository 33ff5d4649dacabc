//! The defaults that follow the memory which the process is given. A value that the operator has stated always applies.

use super::{Config, Key};
use drover_common::process::resources::Resources;

/// The variable in which the Helm chart passes the memory request of a pod that has no limit. The kernel does not tell
/// a process about that request.
const POD_REQUEST: &str = "POD_MEMORY_REQUEST_BYTES";

impl Config {
    /// The memory that caches may count on: that of the process, or its pod's request if that is lower.
    pub(crate) fn memory_bytes(&self) -> usize {
        // Kubernetes passes 0 for a pod that requests nothing.
        let requested = match self.variable(POD_REQUEST).map(str::parse) {
            Some(Ok(bytes)) if bytes > 0 => bytes,
            _ => usize::MAX,
        };
        Resources::of_process().memory_bytes.min(requested)
    }

    /// The limit on the indexes of all shards together, which is half of the memory.
    pub(crate) fn all_index_bytes(&self) -> Option<usize> {
        if self.is_stated(Key::IndexBytes) {
            return None;
        }
        Some(self.memory_bytes() / 2)
    }

    /// The limit on the messages that are queued for all clients together. It is at most a quarter of the memory.
    pub(crate) fn outbound_bytes(&self) -> usize {
        let bytes = usize::try_from(self.number(Key::OutboundMib) << 20).unwrap_or(usize::MAX);
        if self.is_stated(Key::OutboundMib) {
            return bytes;
        }
        bytes.min(Resources::of_process().memory_bytes / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pods_request_limits_the_indexes_unless_their_size_is_stated() {
        let limit = |variables: &[(&str, &str)]| {
            let environment =
                Vec::from_iter(variables.iter().map(|&(name, value)| (name.into(), value.into())));
            Config::without_file(&environment).unwrap().all_index_bytes()
        };

        assert_eq!(limit(&[(POD_REQUEST, "8000")]), Some(4000));
        assert_eq!(limit(&[(POD_REQUEST, "0")]), limit(&[]));
        assert_eq!(
            limit(&[(POD_REQUEST, "8000"), ("DROVER_INDEX_BYTES", "9000")]),
            None
        );
    }
}
