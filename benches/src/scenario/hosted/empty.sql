--
-- PostgreSQL database dump
--
-- The tables of wealdrelay that an import needs, without workspaces. dump.rs adds the rows.

COPY public.relay_migration (name, fingerprint, applied_at) FROM stdin;
0001_relay_schema	none	2024-01-01 00:00:00+00
0002_access_set	none	2024-01-01 00:00:00+00
0003_invites	none	2024-01-01 00:00:00+00
0004_recovery_wrap	none	2024-01-01 00:00:00+00
0005_handshake	none	2024-01-01 00:00:00+00
0006_media	none	2024-01-01 00:00:00+00
0007_lifecycle	none	2024-01-01 00:00:00+00
0008_envelope_read_path	none	2024-01-01 00:00:00+00
0009_push	none	2024-01-01 00:00:00+00
0010_envelope_budget	none	2024-01-01 00:00:00+00
0011_bootstrap_handoff	none	2024-01-01 00:00:00+00
0012_invite_attempt_by_source	none	2024-01-01 00:00:00+00
0013_invite_bundle_issued	none	2024-01-01 00:00:00+00
0014_ciphertext_storage_external	none	2024-01-01 00:00:00+00
0015_gc_restore_marker	none	2024-01-01 00:00:00+00
0016_multipart_survives_release	none	2024-01-01 00:00:00+00
0017_handshake_log_budget	none	2024-01-01 00:00:00+00
\.
COPY public.relay_workspace (workspace_id, salt, created_at) FROM stdin;
\.
COPY public.relay_access_set (workspace_id, version, digest, prev_hash, issued_at, signer, signed_as, body, accepted_at) FROM stdin;
\.
COPY public.relay_genesis (workspace_id, public_key, secret_key, fingerprint, token, created_at, redeemed_at) FROM stdin;
\.
COPY public.relay_bootstrap_handoff (workspace_id, blob, sealed_code, genesis_fingerprint, expires_at, created_at) FROM stdin;
\.
COPY public.relay_access_probation (workspace_id, device, introduced_at, pending, cleared_version, created_at, cleared_at) FROM stdin;
\.
COPY public.relay_recovery_rotation (workspace_id, recovery_key, attempted_at) FROM stdin;
\.
COPY public.relay_provisional_grant (workspace_id, device_hash, expires_at, seen_version, voided_at, voided_reason, created_at) FROM stdin;
\.
COPY public.relay_transparency_log (workspace_id, seq, kind, body, prev_hash, entry_hash, recorded_at) FROM stdin;
\.
COPY public.relay_key_package (id, workspace_id, device_hash, package, created_at, consumed_at, expires_at) FROM stdin;
\.
COPY public.relay_push_handle (workspace_id, entry_hash, handle, categories, expires_at, updated_at) FROM stdin;
\.
COPY public.relay_quota (workspace_id, stored_bytes, reserved_bytes, limit_bytes, updated_at) FROM stdin;
\.
COPY public.relay_log_budget (workspace_id, used_bytes, updated_at) FROM stdin;
\.
COPY public.relay_blob_reservation (reservation_id, workspace_id, group_id, blob_hash, bytes, created_at, expires_at, finalized_at) FROM stdin;
\.
COPY public.relay_group (group_id, workspace_id, next_seq, created_at, frozen_reason) FROM stdin;
\.
COPY public.relay_envelope (group_id, hash, v, enc, epoch, seq, ts, ct) FROM stdin;
\.
COPY public.relay_handshake (group_id, seq, message, hash, created_at) FROM stdin;
\.
COPY public.relay_recovery_wrap_prior (group_id, tag, epoch, ct, superseded_at, expires_at) FROM stdin;
\.
COPY public.relay_recovery_wrap (group_id, tag, epoch, ct, updated_at) FROM stdin;
\.
COPY public.relay_retention_control (group_id, epoch, verifier, prev_control_hash, sig, signer_note, received_at) FROM stdin;
\.
COPY public.relay_retention_control_conflict (id, group_id, epoch, verifier, prev_control_hash, sig, received_at) FROM stdin;
\.
COPY public.relay_retention_manifest (group_id, sequence, epoch, prev_manifest_hash, blobs, sig, digest, received_at) FROM stdin;
\.
COPY public.relay_retention_policy (group_id, version, media_after_days, text_after_days, not_before, authorizers, signatures, created_at, cancelled_at) FROM stdin;
\.
COPY public.relay_retention_destruction (group_id, kind, target_digest, policy_version, not_before, authorizers, signatures, created_at, cancelled_at, executed_at) FROM stdin;
\.
COPY public.relay_checkpoint (group_id, manifest_hash, barrier_seq, epoch, created_at) FROM stdin;
\.
COPY public.relay_checkpoint_anchor (group_id, manifest_hash, hash) FROM stdin;
\.
COPY public.relay_invite (token, workspace_id, workspace, issuer, expires_at, uses, remaining, code_hash, update_pub, state, bootstrap, body, created_at) FROM stdin;
\.
COPY public.relay_invite_tombstone (token, workspace_id, terminal, expires_at, device_hashes, written_at) FROM stdin;
\.
COPY public.relay_invite_bundle (token, group_id, epoch, ct, uploaded_at, issued) FROM stdin;
\.
COPY public.relay_invite_reservation (token, join_nonce, device_hash, expires_at, extended, consumed_at, released_at, created_at) FROM stdin;
\.
COPY public.relay_invite_scope_commit (token, join_nonce, group_id, receipt, committed_at) FROM stdin;
\.
COPY public.relay_invite_attempt (token, source_hash, failures, window_started, cooldown_until) FROM stdin;
\.

--
-- PostgreSQL database dump complete
--
