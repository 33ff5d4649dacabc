//! WebSocket listeners: their limits at accept, and the response to a connection's one HTTP request.
//!
//! An accepted socket counts only against the half-open limit, which bounds sockets that have not upgraded yet. A valid
//! upgrade then needs a permit of its route's connection limit. Without one, or while the relay is stopping or its node
//! takes no clients, the answer is 503; at the limit the shards also probe for dead connections. Any other request is
//! answered and closed, or handed to the bulk service.

use super::accept::{Admission, Admitted, Attempt, Context, Handshaker, Outcome, opening};
use super::bound::{Bound, Transport};
use super::framing::Framer;
use super::http::{self, Verdict};
use super::route::{Route, Site};
use super::tls::TlsSession;
use super::ws::Codec;
use crate::config::{BindError, TlsSource};
use crate::limits::half_open::Refusal;
use crate::pages::PublicPages;
use bytes::{Buf as _, BytesMut};
use drover_engine::Cause;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

/// The relay's main listener: Weald on `/relay`, the built-in pages, and what [`Bound::route`] and [`Bound::serve_bulk`]
/// add. Its address becomes the relay's own. A relay has at most one.
pub struct PublicListener {
    listen: String,
}

impl PublicListener {
    /// A listener on this host and port, such as `0.0.0.0:8443`. Port 0 takes a free one.
    pub fn new(listen: impl Into<String>) -> Self {
        Self {
            listen: listen.into(),
        }
    }
}

impl Transport for PublicListener {
    fn bind(self, relay: &mut Bound) -> Result<SocketAddr, BindError> {
        let (sockets, address) = relay.bind_tcp(&self.listen)?;
        relay.add_main_listener(sockets, address, relay.public.clone());
        Ok(address)
    }
}

/// The routes and pages of the public listener. Routes can be added after its port is bound, so the value is set only
/// when the relay starts.
pub(super) type PublicSite = OnceLock<Arc<Site>>;

impl Admission for PublicSite {
    fn admit(
        self: Arc<Self>,
        peer: SocketAddr,
        is_proxy: bool,
        context: &Context<'_>,
    ) -> Result<Admitted, Cause> {
        self.get()
            .ok_or(Cause::InternalError)?
            .clone()
            .admit(peer, is_proxy, context)
    }
}

/// A WebSocket listener on a port of its own.
pub struct WebSocketListener {
    /// Host and port.
    pub listen: String,
    /// The listener's certificate.
    pub tls: TlsSource,
    /// The listener's WebSocket paths.
    pub routes: Vec<Route>,
    /// All the listener's other pages, such as `/healthz`.
    pub pages: Option<Arc<dyn PublicPages>>,
    /// Time from accept to a complete request.
    pub handshake_timeout_ms: u64,
}

impl Transport for WebSocketListener {
    fn bind(self, relay: &mut Bound) -> Result<SocketAddr, BindError> {
        let certificates = relay.certificates(&self.tls)?;
        let (sockets, address) = relay.bind_tcp(&self.listen)?;
        relay.add_limits(self.routes.iter().flat_map(|route| &route.limit));

        let site = Site {
            routes: self.routes,
            pages: self.pages,
            bulk: None,
            is_public: false,
            certificates,
            limit: relay.connection_limit(),
            trusted_proxy_hops: relay.options.trusted_proxy_hops,
            handshake_timeout_ms: self.handshake_timeout_ms,
        };
        relay.add_listeners(sockets, Arc::new(site));
        Ok(address)
    }
}

impl Admission for Site {
    /// Counts the socket against the limits on unfinished handshakes (in total and per address) and on open files.
    /// Which connection limit applies depends on the route, so that permit is taken once the HTTP request has arrived.
    fn admit(
        self: Arc<Self>,
        peer: SocketAddr,
        is_proxy: bool,
        context: &Context<'_>,
    ) -> Result<Admitted, Cause> {
        let Context { shards, metrics, .. } = context;
        // A proxy's address is shared by all its clients, so no limit per address applies to it.
        let client_address = (!is_proxy).then(|| peer.ip());
        let half_open = shards
            .half_open_limit()
            .enter_from(client_address, shards.sockets())
            .map_err(|refusal| match refusal {
                Refusal::HalfOpen => metrics.refused_half_open(context.now),
                Refusal::Descriptors => {
                    let refused_sockets = 1;
                    metrics.refused_open_files(refused_sockets, context.now)
                }
            })?;

        let tls = self.certificates.as_ref();
        let tls = tls.map(|certificates| TlsSession::new(certificates.for_new_connection(context.now)));
        let Ok(tls) = tls.transpose() else {
            metrics.accept_errors.add(1);
            return Err(Cause::InternalError);
        };

        Ok(Admitted {
            peer,
            framer: Framer::WebSocket(Codec::default()),
            tls,
            half_open: Some(half_open),
            permit: None,
            accepted_at: context.now,
            timeout_ms: self.handshake_timeout_ms,
            handshaker: self,
        })
    }
}

impl Handshaker for Site {
    /// Answers the connection's HTTP request. After an accepted WebSocket upgrade the shard loop goes on serving the
    /// connection. Any other request closes it, or moves it to a bulk transfer's thread.
    fn advance(&self, attempt: Attempt<'_>, data: &mut BytesMut, context: &Context<'_>) -> Outcome {
        let metrics = context.metrics;
        let (verdict, route) = match self.ask(data, attempt.scanned_bytes, attempt.peer) {
            Ok(parsed) => parsed,
            // This is no failure: a bulk service serves the request's path, and takes the socket over.
            Err(take_over) => {
                metrics.http_answers.add(1);
                return Outcome::TakeOver(take_over);
            }
        };

        let (answer, cause) = match verdict {
            Verdict::Partial => return Outcome::Partial,
            Verdict::Answer(answer, cause) => {
                metrics.http_answers.add(1);
                (answer, cause)
            }
            Verdict::Malformed(answer, cause) => {
                metrics.refused_malformed.add(1);
                (answer, cause)
            }
            Verdict::Upgrade { .. } if context.draining => {
                metrics.refused_stopping.add(1);
                (http::stopping(), context.why_draining)
            }
            Verdict::Upgrade {
                accept,
                source,
                head_bytes,
            } => {
                let Some(route) = route else {
                    return Outcome::Close(None, Cause::InternalError);
                };
                let limit = route.limit.as_ref().unwrap_or(&self.limit);
                match limit.enter(&source) {
                    Ok(permit) => {
                        metrics.upgraded.add(1);
                        *attempt.framer = Framer::WebSocket(Codec::new(route.message_bytes_max, route.text));

                        // The target is the second word of the request line.
                        let target = data[..].split(|byte| *byte == b' ').nth(1).unwrap_or_default();
                        let target = String::from_utf8_lossy(target).into();
                        data.advance(head_bytes);
                        // A WebSocket upgrade proves no public key.
                        let identity = None;
                        return Outcome::Open {
                            protocol: route.protocol,
                            opening: opening(source, target, identity),
                            reply: Some(accept),
                            permit: Some(permit),
                        };
                    }
                    Err(refusal) => {
                        let cause = metrics.refused(refusal, limit, context.now);
                        context.shards.make_room(limit, context.now);
                        (http::refusal(), cause)
                    }
                }
            }
        };
        Outcome::Close(Some(http::dated(&answer)), cause)
    }
}
