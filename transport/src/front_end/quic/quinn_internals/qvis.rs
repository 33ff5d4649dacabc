//! Corrects quinn's qlog records to what version 0.3 of the format asks for, which is what qvis draws.
//!
//! | quinn | Here |
//! | --- | --- |
//! | sizes in `header.length`, and none for received packets | `raw.length` |
//! | round-trip times in seconds | milliseconds |
//! | an event has the time of its packet or turn, which may precede the last event | times never decrease |
//! | an unknown vantage point, and no reference time | both are stated |
//! | a `group_id` that changes during a client's handshake, which splits the trace | none |
//! | the same `trigger` for every lost packet | none |

use quinn_proto::Side;
use serde_json::{Value, json};

const SEPARATOR: u8 = 0x1e;
const ROUND_TRIP_TIMES: [&str; 4] = ["min_rtt", "smoothed_rtt", "latest_rtt", "rtt_variance"];

/// Rewrites the qlog records of one connection into the form that the qvis viewer expects.
pub(crate) struct Corrector {
    side: Side,
    /// When the connection began, in Unix milliseconds.
    began_ms: u64,
    latest_ms: f64,
    /// The destination connection id of the client's first packet, in hexadecimal. Both ends know it, so it serves to
    /// pair the client's trace with the relay's.
    pub(crate) original_id: Option<String>,
}

impl Corrector {
    pub(crate) fn new(side: Side, began_ms: u64) -> Self {
        Self {
            side,
            began_ms,
            latest_ms: 0.0,
            original_id: None,
        }
    }

    /// Rewrites whole JSON-SEQ records from quinn into the form that qvis expects.
    ///
    /// quinn logs no size for a received packet, so `Trace::received` inserts records that are only a number: the total
    /// size of the packets since the last such record. That size is divided equally among those packets.
    pub(crate) fn correct(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut records = Vec::<Value>::new();
        // The positions in `records` of the received packets whose size is not known yet.
        let mut without_size = Vec::<usize>::new();
        for record in bytes.split(|byte| *byte == SEPARATOR) {
            match serde_json::from_slice::<Value>(record) {
                Ok(Value::Number(size)) => {
                    let size = size.as_u64().unwrap_or(0);
                    let packets = without_size.len() as u64;
                    // The true length of each packet is unknown. Adding `part` spreads the remainder of `size /
                    // packets` over the last ones, so that the lengths add up to `size`.
                    for (part, at) in (0..).zip(without_size.drain(..)) {
                        records[at]["data"]["raw"] = json!({ "length": (size + part) / packets });
                    }
                }
                Ok(mut record @ Value::Object(_)) => {
                    if record["name"] == "transport:packet_received" {
                        without_size.push(records.len());
                    }
                    match record.get_mut("trace") {
                        Some(trace) => self.header(trace),
                        None => self.event(&mut record),
                    }
                    records.push(record);
                }
                // Skip the empty piece before the first separator, and anything else that is not a record.
                _ => {}
            }
        }

        let mut corrected = Vec::with_capacity(bytes.len());
        for record in records {
            corrected.push(SEPARATOR);
            serde_json::to_writer(&mut corrected, &record).expect("a vector takes every write");
            corrected.push(b'\n');
        }
        corrected
    }

    fn header(&self, trace: &mut Value) {
        trace["vantage_point"] = match self.side {
            Side::Client => json!({ "name": "drover client", "type": "client" }),
            Side::Server => json!({ "name": "drover relay", "type": "server" }),
        };
        trace["common_fields"] = json!({ "time_format": "relative", "reference_time": self.began_ms });
        if let Some(id) = &self.original_id {
            trace["common_fields"]["ODCID"] = id.as_str().into();
        }
    }

    fn event(&mut self, event: &mut Value) {
        self.latest_ms = self.latest_ms.max(event["time"].as_f64().unwrap_or(0.0));
        event["time"] = self.latest_ms.into();
        take(event, "group_id");

        let data = &mut event["data"];
        take(data, "trigger");
        if let Some(length) = data.get_mut("header").and_then(|header| take(header, "length")) {
            data["raw"] = json!({ "length": length });
        }

        for name in ROUND_TRIP_TIMES {
            if let Some(seconds) = data[name].as_f64() {
                data[name] = ((seconds * 1e6).round() / 1e3).into();
            }
        }
    }
}

fn take(object: &mut Value, name: &str) -> Option<Value> {
    object.as_object_mut()?.remove(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn correct(corrector: &mut Corrector, records: &[Value]) -> Vec<Value> {
        let text: String = records.iter().map(|record| format!("\x1e{record}\n")).collect();
        let text = String::from_utf8(corrector.correct(text.as_bytes())).unwrap();
        let records = text.split('\x1e').skip(1);
        records.map(|record| record.parse().unwrap()).collect()
    }

    #[test]
    fn sizes_add_up_to_the_datagram_and_time_never_decreases_across_batches() {
        let mut corrector = Corrector::new(Side::Server, 0);
        let received = json!({ "time": 7.5, "name": "transport:packet_received", "data": {} });
        let first = correct(&mut corrector, &[received.clone(), received, json!(1201)]);
        let sizes: Vec<_> = first
            .iter()
            .map(|event| &event["data"]["raw"]["length"])
            .collect();
        assert_eq!(sizes, [600, 601]);
        let late = json!({ "time": 7.25, "name": "recovery:metrics_updated", "data": { "min_rtt": 0.0405 } });
        assert_eq!(
            correct(&mut corrector, &[late]),
            [json!({ "time": 7.5, "name": "recovery:metrics_updated", "data": { "min_rtt": 40.5 } })]
        );
    }
}
