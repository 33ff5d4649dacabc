//! Who may use an operator route. The tokens are read for each request, since SIGHUP may change them.

use super::{Surface, audit};
use crate::base::http::{TOKEN_HEADER, bearer};
use crate::config::Key;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::sync::Arc;

const UNAUTHORIZED: (StatusCode, [(&str, &str); 1], &str) = (
    StatusCode::UNAUTHORIZED,
    [("www-authenticate", "Bearer")],
    "operator token required\n",
);

/// The credential that a request has presented. The middleware in this module puts it into the request's extensions,
/// where handlers can read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// `WEALD_RELAY_OPERATOR_TOKEN`.
    Operator,
    /// `DROVER_READ_TOKEN`.
    Reader,
    /// The content of the file `operator.key`, sent in place of a token. It allows changes too, but is not accepted on
    /// every route.
    Key,
}

impl Role {
    pub(super) fn may_change(self) -> bool {
        self != Self::Reader
    }

    /// The role's name in the audit log.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Reader => "reader",
            Self::Key => "key",
        }
    }
}

impl Surface {
    fn role(&self, headers: &HeaderMap) -> Option<Role> {
        let sent = match headers.get(TOKEN_HEADER) {
            Some(token) => blake3::hash(token.as_bytes()),
            None => bearer(headers.get(header::AUTHORIZATION)?.as_bytes())?,
        };
        let config = self.running.current();
        let is_in = |key| {
            config
                .tokens(key)
                .iter()
                .any(|token| blake3::hash(token.as_bytes()) == sent)
        };

        let is_for_own_store = self.store_id.as_ref().is_none_or(|own| own.is_meant_by(headers));

        let known = [
            (is_in(Key::OperatorToken), Role::Operator),
            (is_in(Key::ReadToken), Role::Reader),
            (self.key == sent && is_for_own_store, Role::Key),
        ];
        let found = known.into_iter().find(|(is_sent, _)| *is_sent);
        found.map(|(_, role)| role)
    }

    /// The role of a request that carries the operator token or the read token. `None` for any other request,
    /// including one that sends the content of the file `operator.key` as its token.
    pub(super) fn token_role(&self, headers: &HeaderMap) -> Option<Role> {
        self.role(headers).filter(|role| *role != Role::Key)
    }
}

/// Middleware that requires the operator token or the read token. While neither is configured, the route answers 404.
pub(super) async fn token_only(
    State(surface): State<Arc<Surface>>,
    request: Request,
    next: Next,
) -> Response {
    let config = surface.running.current();
    if !config.is_set(Key::OperatorToken) && !config.is_set(Key::ReadToken) {
        return StatusCode::NOT_FOUND.into_response();
    }
    admit(surface.token_role(request.headers()), request, next).await
}

/// Middleware that requires the operator token, the read token or the content of `operator.key`.
pub(super) async fn token_or_key(
    State(surface): State<Arc<Surface>>,
    request: Request,
    next: Next,
) -> Response {
    admit(surface.role(request.headers()), request, next).await
}

async fn admit(role: Option<Role>, mut request: Request, next: Next) -> Response {
    let Some(role) = role else {
        return UNAUTHORIZED.into_response();
    };
    request.extensions_mut().insert(role);
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        return next.run(request).await;
    }

    audit::record(role.name(), request, |request| async move {
        if role.may_change() {
            next.run(request).await
        } else {
            (StatusCode::FORBIDDEN, "this token can only read\n").into_response()
        }
    })
    .await
}
