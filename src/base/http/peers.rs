//! Operator routes in a cluster (docs/reference/monitoring.md). The node that accepts a request checks its token. If the
//! request concerns one realm, such as a workspace, it is then forwarded to the node that owns the realm. The owner
//! never forwards it again, so there is only one hop.
//!
//! Nodes of consecutive releases must understand each other's encoding. A request is the line `METHOD TARGET` followed
//! by its body. A response is the line `STATUS CONTENT-TYPE` followed by its body.

use super::body::Body as Fields;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{FromRequestParts as _, RawPathParams, Request};
use axum::http::{Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use axum::{Extension, Router};
use drover_engine::core::{Destination, RpcError};
use drover_storage::RealmId;
use drover_storage::cluster::HUB_REALM;
use drover_transport::link::{CALL_BYTES_MAX, Link};
use std::sync::{Arc, Weak};
use tower_service::Service as _;

/// The response to a request that was not delivered to the other node, and so had no effect.
pub(crate) const UNREACHED: (StatusCode, &str) = (
    StatusCode::SERVICE_UNAVAILABLE,
    "the node that serves this cannot be reached; try again\n",
);
/// The response to a request that the other node may have carried out, but did not answer.
const UNANSWERED: (StatusCode, &str) = (
    StatusCode::SERVICE_UNAVAILABLE,
    "the node that serves this did not answer; the request may have had its effect\n",
);

/// A response extension that marks a 503 which [`ask`] made up locally, because the other node was not reached or did
/// not answer.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the node that serves it cannot be reached")]
pub(crate) struct NoAnswer;

/// The parts of an operator request from which a route finds out which realm, such as a workspace, the request is
/// about.
pub(crate) struct RequestParts<'a> {
    /// The first parameter of the path, decoded.
    pub(crate) parameter: Option<&'a str>,
    pub(crate) body: &'a [u8],
}

impl RequestParts<'_> {
    /// A text field of the JSON body.
    pub(crate) fn field(&self, name: &str) -> Option<String> {
        Fields::parse(self.body, &[]).ok()?.required(name, "").ok()
    }
}

/// Finds the realm whose owning node must answer a request. Returns `None` if any node can answer it, which includes
/// every malformed request.
type RealmOf = fn(&RequestParts<'_>) -> Option<RealmId>;

/// For use with `at_owner`: makes a route run on the node that owns the cluster's first slot. That node leads the
/// garbage collection of media objects. The function always returns the federation hub's realm, because that realm is
/// in the first slot.
pub(crate) fn first_slot(_: &RequestParts<'_>) -> Option<RealmId> {
    Some(RealmId(HUB_REALM.into()))
}

/// Makes a route run on the node that owns the request's realm, which may be this node.
///
/// Forwarding uses the [`Link`] to the other nodes, which the private listener attaches to each request as an
/// extension. A request has no such extension on a single relay, or if another node has forwarded it. It is then
/// answered locally.
pub(crate) fn at_owner<S>(realm_of: RealmOf, route: MethodRouter<S>) -> MethodRouter<S>
where
    S: Clone + Send + Sync + 'static,
{
    route.route_layer(from_fn(move |request: Request, next: Next| {
        to_owner(realm_of, request, next)
    }))
}

/// The middleware of [`at_owner`]: sends the request to its realm's owner over the link, even if the owner is this
/// node. Runs `next` instead if there is no link, or if the request concerns no particular realm.
async fn to_owner(realm_of: RealmOf, request: Request, next: Next) -> Response {
    // A forwarded request lacks the extension. On a single relay the extension is there, but holds `None`.
    let Some(Some(link)) = request.extensions().get::<Option<Link>>().cloned() else {
        return next.run(request).await;
    };

    let (mut head, body) = request.into_parts();
    let Ok(body) = to_bytes(body, CALL_BYTES_MAX).await else {
        return StatusCode::PAYLOAD_TOO_LARGE.into_response();
    };

    let parameters = RawPathParams::from_request_parts(&mut head, &()).await.ok();
    let parameter = parameters.iter().flatten().next().map(|(_, value)| value);
    let Some(realm) = realm_of(&RequestParts {
        parameter,
        body: &body,
    }) else {
        return next.run(Request::from_parts(head, body.into())).await;
    };

    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    // HEAD is forwarded as GET. The owner would strip the body from its response to HEAD, and the client would then be
    // told a content length of 0.
    let method = if head.method == Method::HEAD {
        &Method::GET
    } else {
        &head.method
    };
    call(&link, &realm, method, target, &body).await.map(Body::from)
}

/// Sends an HTTP request to the node that owns `realm`, and returns its response, or 503 if none arrives.
pub(crate) async fn call(
    link: &Link,
    realm: &RealmId,
    method: &Method,
    target: &str,
    body: &[u8],
) -> Response<Bytes> {
    ask(link, Destination::owner(realm), method, target, body).await
}

/// Sends an HTTP request to the node `to`, and returns its response. If none arrives, returns a 503 that is marked with
/// [`NoAnswer`].
pub(crate) async fn ask(
    link: &Link,
    to: Destination,
    method: &Method,
    target: &str,
    body: &[u8],
) -> Response<Bytes> {
    let request = encode(method.as_str(), target, body);
    let (status, text) = match link.call(to, request).await {
        Ok(reply) => match decode_response(&reply) {
            Some(response) => return response,
            None => UNANSWERED,
        },
        Err(RpcError::NotDelivered) => UNREACHED,
        Err(RpcError::Unknown) => UNANSWERED,
    };

    let refusal = (status, Extension(NoAnswer), text).into_response();
    refusal.map(|_| Bytes::from_static(text.as_bytes()))
}

/// Answers the requests that other nodes forward, using `routes`, for as long as the caller keeps the returned `Arc`.
/// The link gets only a weak reference, since the routes hold the link and the store, and a cycle would keep both
/// alive.
pub(crate) fn serve(link: &Link, routes: Router) -> Arc<Router> {
    // A node of another release, or with other settings, may ask for a route that this node lacks. Such a request gets
    // 503, as if it had not been delivered.
    let routes = Arc::new(routes.fallback(async || UNREACHED));
    let weak = Arc::downgrade(&routes);
    link.serve(tokio::runtime::Handle::current(), move |request| {
        let routes = weak.clone();
        async move { answer(routes, request).await.unwrap_or_default() }
    });
    routes
}

/// Runs another node's encoded request on `routes`, and returns the encoded response.
async fn answer(routes: Weak<Router>, request: Bytes) -> Option<Bytes> {
    let mut routes = Router::clone(&*routes.upgrade()?);
    let (method, target, body) = decode(&request)?;
    let request = Request::builder().method(method).uri(target);
    let request = request.body(Body::from(body)).ok()?;

    let Ok(response) = routes.call(request).await;

    let (head, body) = response.into_parts();
    let body = to_bytes(body, CALL_BYTES_MAX).await.ok()?;
    let content_type = head.headers.get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    Some(encode(
        head.status.as_str(),
        content_type.unwrap_or_default(),
        &body,
    ))
}

fn encode(word: &str, rest: &str, body: &[u8]) -> Bytes {
    [format!("{word} {rest}\n").as_bytes(), body].concat().into()
}

fn decode(message: &Bytes) -> Option<(&str, &str, Bytes)> {
    let end = message.iter().position(|byte| *byte == b'\n')?;
    let (word, rest) = str::from_utf8(&message[..end]).ok()?.split_once(' ')?;
    Some((word, rest, message.slice(end + 1..)))
}

fn decode_response(reply: &Bytes) -> Option<Response<Bytes>> {
    let (status, content_type, body) = decode(reply)?;
    let mut response = Response::builder().status(status);
    if !content_type.is_empty() {
        response = response.header(header::CONTENT_TYPE, content_type);
    }
    response.body(body).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_that_is_no_response_is_refused() {
        for reply in ["", "200", "200\n", "2000 text/plain\n", "200 \u{1}\n"] {
            assert!(decode_response(&reply.into()).is_none(), "{reply:?}");
        }
        let response = decode_response(&encode("201", "a/b; c=d", b"x\ny")).unwrap();
        assert_eq!(response.status(), 201);
        assert_eq!(response.headers()[header::CONTENT_TYPE], "a/b; c=d");
        assert_eq!(response.body(), "x\ny");
    }
}
