//! Everything that relies on what quinn-proto does but does not promise. These assumptions hold in version 0.11.19.
//!
//! | Module | Assumption about quinn-proto | Where in quinn-proto | Test that fails without it |
//! | --- | --- | --- | --- |
//! | [`hooks`] | While building packets, it asks for the congestion window if and only if data waits. | `poll_transmit` | `the_window_is_consulted_only_while_data_waits` |
//! | [`hooks`] | It reads the window anew for each packet, and sends only if a full packet fits. | `poll_transmit` | `data_leaves_only_if_the_window_has_room_for_a_full_packet` |
//! | [`hooks`] | After a probe timeout, it sends two packets without asking for the window. | `poll_transmit`, `on_loss_detection_timeout` | `two_loss_probes_leave_without_consulting_the_window` |
//! | [`hooks`] | It tells the controller of new acknowledgements within `handle_event`. | `on_ack_received` | `the_controller_hears_of_new_acknowledgements_at_once` |
//! | [`hooks`] | While it validates a new address, it tells the controller of no acknowledged packet. | `on_packet_acked` | `nothing_is_repeated_to_an_address_that_is_not_validated` |
//! | [`controller`] | `congestion_state` returns our wrapper, whose window is all that holds back a lost ServerHello. | `congestion_state`, `poll_transmit` | `a_long_chain_survives_the_loss_of_any_packet` |
//! | [`controller`] | Only an ECN mark is a congestion event without lost bytes. | `process_ecn`, `detect_lost_packets` | `an_ecn_mark_withdraws_the_window_for_video` |
//! | [`round_trip`] | Each sample, less the peer's delay, moves the smoothed round trip by an eighth. | `RttEstimator::update` | `the_smoothed_round_trip_gives_away_a_sample_without_the_peers_delay` |
//! | [`pacing`] | A window of zero holds data back, and never reaches its own pacer, which would panic. | `poll_transmit`, `Pacer::delay` | `packets_leave_evenly_at_the_controllers_rate` |
//! | [`pacing`] | It delays an acknowledgement by 25 ms, and then sends it despite a window of zero if no data waits. | `max_ack_delay`, `poll_transmit` | `an_acknowledgement_waits_for_the_announced_delay_and_not_for_the_window` |
//! | [`pacing`] | If data waits, a due acknowledgement leaves in the next packet of that data. | `populate_packet` | `the_lowest_rate_holds_back_neither_acknowledgements_nor_the_close` |
//! | [`probes`] | A window of `u64::MAX` overflows nothing, and turns its pacer off. | `Pacer::delay` | `without_a_window_nothing_is_paced` |
//! | [`probes`] | `path_changed` returns to packets of 1200 bytes, also with packets in flight. | `PathData::reset` | `a_download_resumes_once_its_client_is_heard_even_if_the_mtu_has_shrunk` |
//! | [`new_address`] | `handle_timeout` accepts a future time. A validation then ends within 4 s, back at the old address. | `migrate`, `handle_timeout` | `one_lost_packet_after_a_change_of_address_costs_less_than_a_second` |
//! | [`new_address`] | Only a probe of the MTU ignores the limit on amplification. It leaves alone, and exceeds `current_mtu`. | `poll_transmit` | `a_challenge_is_repeated_with_doubling_waits_and_only_to_an_address_that_sends` |
//! | [`bbr`] | Its BBR, whose window grows without end, still fills a path if the window is bounded from outside. | `calculate_cwnd` | `bbr_keeps_its_window_near_what_the_path_delivers` |
//! | [`stand_in`] | A handle outlives its dropped connection, takes the events of another, and numbers further ids from 1. | `add_connection`, `send_new_identifiers` | `a_client_changes_to_the_ids_of_a_stand_in_at_once` |
//! | [`packet_keys`] | Only frames that `skip_frame` knows precede NEW_CONNECTION_ID. | `populate_packet`, `write_control_frames` | `a_client_changes_to_the_ids_of_a_stand_in_at_once` |
//! | [`packet_keys`] | It takes even the initial keys from our cipher suite, and keeps only the bytes that they return. | `crypto/rustls.rs` | `padding_never_reaches_the_frame_parser` |
//! | [`fence`] | It keeps a chunk of stream data without copying it, and drops it once it is acknowledged. | `SendBuffer` | `a_chunk_is_dropped_when_it_is_acknowledged` |
//! | [`qvis`] | Its qlog has the names of version 0.3, round-trip times in seconds, and sizes in `header.length`. | `connection/qlog.rs`, `RecoveryMetrics` | `a_corrected_trace_has_sizes_and_milliseconds` |
//! | [`qvis`] | Its statistics leave out a server's first datagram, whose size `Port::accept` adds to the trace. | `handle_first_packet` | `the_statistics_leave_out_the_first_datagram` |
//!
//! To update quinn:
//!
//! 1. Change the exact versions of `quinn` and `quinn-proto` in the workspace's `Cargo.toml`, and the version above.
//! 2. Run `cargo test -p drover-transport --lib quic::`, which includes all these tests. They are in `simulation`.
//! 3. Read quinn-proto's changes for two things that no test can foresee. A new frame ahead of NEW_CONNECTION_ID must be
//!    added to `skip_frame`. A new method of `Controller` must be passed on by the wrappers in [`controller`] and [`bbr`].
//! 4. Run `cargo test --test protocols quic::`, which uses real sockets and several shards.

pub(super) mod bbr;
pub(crate) mod controller;
pub(crate) mod fence;
pub(super) mod hooks;
pub(super) mod new_address;
pub(crate) mod pacing;
pub(crate) mod packet_keys;
pub(super) mod probes;
pub(super) mod qvis;
pub(super) mod round_trip;
pub(super) mod stand_in;
