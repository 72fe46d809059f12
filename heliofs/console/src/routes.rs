//! The HTTP routes: signing in, the pages behind it, and the headers of every response.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use askama::Template;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Path, Query, RawQuery, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use heliofs_sdk::internal::units::random_hex;
use meta_client::Token;
use subtle::ConstantTimeEq;

use crate::access::{Access, SESSION_LIFETIME};
use crate::assess::Deployment;
use crate::pages::{self, Denial, Page, login::Login};

/// No inline script or style, nothing from another origin, and no framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", POLICY),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

const ASSETS: [(&str, &str, &str); 3] = [
    (
        "/console.css",
        "text/css; charset=utf-8",
        include_str!("../assets/console.css"),
    ),
    (
        "/console.js",
        "text/javascript; charset=utf-8",
        include_str!("../assets/console.js"),
    ),
    (
        "/icon.svg",
        "image/svg+xml",
        include_str!("../assets/icon.svg"),
    ),
];

/// Enough for the longest tokens of several clusters.
const FORM_BYTES_MAX: usize = 256 << 10;

struct App {
    access: Arc<Access>,
    link_key: Option<String>,
    /// Browsers do not separate cookies by port, so each console uses a name of its own.
    cookie_name: String,
    uses_tls: bool,
}

type Shared = State<Arc<App>>;
type Seen = Extension<Arc<Deployment>>;
type Fields = HashMap<String, String>;

pub(crate) fn router(access: Arc<Access>, link_key: Option<String>, uses_tls: bool) -> Router {
    let prefix = if uses_tls { "__Host-" } else { "" };
    let app = Arc::new(App {
        access,
        link_key,
        cookie_name: format!("{prefix}heliofs-console-{}", &random_hex()[..8]),
        uses_tls,
    });
    // Every route above the layer, and every unknown path, requires a valid token.
    let mut router = Router::new()
        .route("/", get(overview))
        .route("/mirrors", get(mirrors))
        .route("/mirrors/{cluster}/{volume}", get(mirror))
        .route("/volumes", get(volumes))
        .route("/volumes/{cluster}/{volume}", get(volume))
        .route("/clients", get(clients))
        .route("/clients/{cluster}/{volume}/{session}", get(client))
        .fallback(|Extension(seen): Seen| async move { respond(&seen, Err(Denial::NotFound)) })
        .layer(middleware::from_fn_with_state(app.clone(), authenticate))
        .route("/login", get(login_form).post(login))
        .route("/logout", post(logout));
    for (path, kind, content) in ASSETS {
        let asset = move || async move { ([(header::CONTENT_TYPE, kind)], content) };
        router = router.route(path, get(asset));
    }
    router
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(middleware::from_fn(protect))
        .with_state(app)
}

/// Rejects forms of other sites, and adds the headers that every response has.
async fn protect(request: Request, next: Next) -> Response {
    let mut response = match request.method() == Method::POST && is_foreign(request.headers()) {
        true => (StatusCode::FORBIDDEN, "This form came from another site.\n").into_response(),
        false => next.run(request).await,
    };
    for (name, value) in HEADERS {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

/// A request with neither header is not from a browser.
fn is_foreign(headers: &HeaderMap) -> bool {
    let get = |name: &str| headers.get(name).map(|it| it.to_str().unwrap_or_default());
    match (get("sec-fetch-site"), get("origin")) {
        (Some(site), _) => site != "same-origin",
        (None, Some(origin)) => origin.split_once("://").map(|it| it.1) != get("host"),
        (None, None) => false,
    }
}

impl App {
    fn cookie<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let lines = headers.get_all(header::COOKIE).iter();
        // Another program on this host may have set a cookie that is not ASCII.
        let pairs = lines.flat_map(|it| it.as_bytes().split(|byte| *byte == b';'));
        let mut pairs = pairs.flat_map(str::from_utf8);
        pairs.find_map(|it| it.trim().strip_prefix(&self.cookie_name)?.strip_prefix('='))
    }

    /// Sets the session's cookie, or removes it if `value` is empty.
    fn redirect(&self, to: &str, value: &str) -> Response {
        let seconds = match value {
            "" => 0,
            _ => SESSION_LIFETIME.as_secs(),
        };
        let secure = if self.uses_tls { "; Secure" } else { "" };
        let name = &self.cookie_name;
        let cookie =
            format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}");
        ([(header::SET_COOKIE, cookie)], Redirect::to(to)).into_response()
    }

    fn form(&self, status: StatusCode, errors: Vec<String>, next: &str) -> Response {
        html(status, &Login::new(self.access.clusters(), errors, next))
    }
}

fn html(status: StatusCode, page: &impl Template) -> Response {
    match page.render() {
        Ok(text) => (status, Html(text)).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot render a page");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

async fn authenticate(
    State(app): Shared,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let cookie = app.cookie(request.headers()).map(str::to_owned);
    let seen = match cookie {
        Some(cookie) => app.access.view(&cookie, from.ip()).await,
        None => Err(Vec::new()),
    };
    match seen {
        Ok(seen) => {
            request.extensions_mut().insert(Arc::new(seen));
            next.run(request).await
        }
        Err(errors) => {
            let wanted = request.uri().path_and_query().map_or("/", |it| it.as_str());
            app.form(StatusCode::UNAUTHORIZED, errors, wanted)
        }
    }
}

async fn login_form(State(app): Shared, Query(query): Query<Fields>) -> Response {
    match (query.get("key"), &app.link_key) {
        (None, _) => app.form(StatusCode::OK, Vec::new(), "/"),
        (Some(given), Some(key)) if bool::from(given.as_bytes().ct_eq(key.as_bytes())) => {
            app.redirect("/", &app.access.sign_in_as_console().await)
        }
        (Some(_), _) => {
            let why = "This link is not valid. `heliofs up` prints a new one each time it starts.";
            app.form(StatusCode::UNAUTHORIZED, vec![why.to_owned()], "/")
        }
    }
}

async fn login(
    State(app): Shared,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    Form(fields): Form<Fields>,
) -> Response {
    let next = fields.get("next").map(String::as_str);
    let next = next.filter(|it| is_local(it)).unwrap_or("/");
    let signed_in = match entered_tokens(&app, &fields) {
        Ok(tokens) => {
            let earlier = app.cookie(&headers);
            app.access.sign_in(&tokens, earlier, from.ip()).await
        }
        Err(why) => Err(vec![why]),
    };
    match signed_in {
        Ok(cookie) => app.redirect(next, &cookie),
        Err(errors) => {
            tracing::warn!(%from, "a sign-in was rejected");
            app.form(StatusCode::UNAUTHORIZED, errors, next)
        }
    }
}

/// Whether a redirect to `target` stays on this site. Browsers read `/\host` as `//host`.
fn is_local(target: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b'\\';
    target.starts_with('/') && !target.starts_with("//") && target.bytes().all(is_plain)
}

/// The token for each cluster.
fn entered_tokens(app: &App, fields: &Fields) -> Result<Vec<Option<Token>>, String> {
    let each = app.access.clusters().enumerate().map(|(index, cluster)| {
        let text = fields.get(&format!("token-{index}"));
        let token = text
            .filter(|it| !it.trim().is_empty())
            .map(|it| Token::new(it));
        token.transpose().map_err(|_| {
            let name = &cluster.name;
            format!("{name}: This is not a token. A token is one word of at least 16 characters.")
        })
    });
    let mut tokens = each.collect::<Result<Vec<_>, _>>()?;
    let first = tokens.iter().flatten().next().cloned();
    let first = first.ok_or_else(|| "Enter a token.".to_owned())?;
    if fields.contains_key("everywhere") {
        for token in &mut tokens {
            token.get_or_insert_with(|| first.clone());
        }
    }
    Ok(tokens)
}

async fn logout(State(app): Shared, headers: HeaderMap) -> Response {
    if let Some(cookie) = app.cookie(&headers) {
        app.access.sign_out(cookie);
    }
    app.redirect("/login", "")
}

fn respond(seen: &Deployment, page: Result<Page, Denial>) -> Response {
    match page {
        Ok(page) => html(StatusCode::OK, &page),
        Err(denial) => {
            let status = match denial {
                Denial::NotFound => StatusCode::NOT_FOUND,
                Denial::OutOfScope(..) => StatusCode::FORBIDDEN,
            };
            html(status, &denial.page(seen))
        }
    }
}

async fn overview(Extension(seen): Seen) -> Response {
    html(StatusCode::OK, &pages::overview::page(&seen))
}

async fn mirrors(Extension(seen): Seen) -> Response {
    respond(&seen, pages::mirrors::list(&seen).await)
}

async fn mirror(Extension(seen): Seen, Path((cluster, name)): Path<(String, String)>) -> Response {
    respond(&seen, pages::mirrors::one(&seen, &cluster, &name).await)
}

async fn volumes(Extension(seen): Seen) -> Response {
    respond(&seen, Ok(pages::volumes::list(&seen)))
}

async fn volume(
    Extension(seen): Seen,
    Path((cluster, name)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Response {
    // File names need not be UTF-8, which `Query` would require.
    let query = query.unwrap_or_default();
    let path = query.split('&').find_map(|it| it.strip_prefix("path="));
    let path: Vec<u8> = percent_encoding::percent_decode_str(path.unwrap_or_default()).collect();
    respond(
        &seen,
        pages::volumes::one(&seen, &cluster, &name, &path).await,
    )
}

async fn clients(Extension(seen): Seen, Query(query): Query<Fields>) -> Response {
    let search = query.get("q").map_or("", |it| it.trim());
    let page = query.get("page").and_then(|it| it.parse().ok());
    respond(
        &seen,
        pages::clients::list(&seen, search, page.unwrap_or(1)),
    )
}

async fn client(
    Extension(seen): Seen,
    Path((cluster, volume, session)): Path<(String, String, String)>,
) -> Response {
    let page = pages::clients::one(&seen, &cluster, &volume, &session).await;
    respond(&seen, page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signing_in_never_leads_to_another_site() {
        assert!(is_local("/volumes/a/b?path=%2Fc"));
        for target in ["//a.example", "/\\a.example", "/\t/a", "https://a", ""] {
            assert!(!is_local(target), "{target:?}");
        }
    }
}
