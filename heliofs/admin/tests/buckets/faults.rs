//! The columns of the table: how a store or the network misbehaves, and when.

use crate::s3::{Request, Response, S3};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The request has no effect and gets no response.
    Stall,
    /// Half of the response's body arrives, and the connection stays open.
    StalledBody,
    Throttling,
    /// The request takes effect, and then the connection breaks.
    LostResponse,
    /// Half of the response's body arrives, and then the connection breaks.
    CutBody,
    Ingress404,
    Redirect,
    WebPage,
    /// The next keys follow after many slow, empty pages.
    EmptyPages,
    UnorderedListing,
    /// The access key expires, and its source has a new one. If the fault lasts, that is rejected too.
    ExpiredCredentials,
    /// The bucket's policy requires the server-side encryption that the user has configured.
    RequiredSse,
    /// It requires another one.
    RequiredKms,
    /// A delete or an overwrite is rejected.
    ImmutableObject,
}

impl Fault {
    pub(crate) const ALL: [Self; 14] = [
        Self::Stall,
        Self::StalledBody,
        Self::Throttling,
        Self::LostResponse,
        Self::CutBody,
        Self::Ingress404,
        Self::Redirect,
        Self::WebPage,
        Self::EmptyPages,
        Self::UnorderedListing,
        Self::ExpiredCredentials,
        Self::RequiredSse,
        Self::RequiredKms,
        Self::ImmutableObject,
    ];

    pub(crate) fn applies_to(self, request: &Request) -> bool {
        let method = request.method.as_str();
        let is_of_object = !request.key.is_empty() && request.parameter("uploadId").is_none();
        match self {
            Self::StalledBody | Self::CutBody => matches!(method, "GET" | "POST"),
            Self::EmptyPages | Self::UnorderedListing => request.is_listing(),
            Self::RequiredSse | Self::RequiredKms => {
                is_of_object && matches!(method, "PUT" | "POST")
            }
            Self::ImmutableObject => is_of_object && matches!(method, "PUT" | "DELETE"),
            _ => true,
        }
    }

    pub(crate) fn strike(self, s3: &mut S3, request: &Request) -> Reply {
        let sse = request.header("x-amz-server-side-encryption");
        let creates = request.method == "PUT" && !s3.objects.contains_key(&request.path());
        Reply::Whole(match self {
            Self::Stall => return Reply::Nothing(Connection::Stalls),
            Self::StalledBody => return Reply::Half(s3.respond(request), Connection::Stalls),
            Self::CutBody => return Reply::Half(s3.respond(request), Connection::Breaks),
            Self::LostResponse => {
                s3.respond(request);
                return Reply::Nothing(Connection::Breaks);
            }
            Self::Throttling => Response::error(503, "SlowDown"),
            Self::Ingress404 => web_page(404),
            Self::Redirect => web_page(302).with("location", "/login"),
            Self::WebPage => web_page(200),
            Self::EmptyPages => s3.empty_page(request),
            Self::UnorderedListing => s3.list(request, true),
            Self::ExpiredCredentials => Response::error(400, "ExpiredToken"),
            Self::RequiredSse if sse == Some("AES256") => s3.respond(request),
            Self::ImmutableObject if creates => s3.respond(request),
            Self::RequiredSse | Self::RequiredKms | Self::ImmutableObject => {
                Response::error(403, "AccessDenied")
            }
        })
    }
}

/// A web server's static page. It has an ETag, which is all that `object_store` asks of a put.
fn web_page(status: u16) -> Response {
    let body = "<html><body>We will be back soon.</body></html>".into();
    let page = Response {
        status,
        headers: Vec::new(),
        body,
    };
    page.with("content-type", "text/html")
        .with("etag", "\"65920080-2f\"")
}

/// What reaches the client.
pub(crate) enum Reply {
    Whole(Response),
    Half(Response, Connection),
    Nothing(Connection),
}

#[derive(Clone, Copy)]
pub(crate) enum Connection {
    Stalls,
    Breaks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Extent {
    Once,
    /// Other buckets keep working, so a user can still act there on a wrong conclusion.
    FromThenOn,
}

/// The fault of one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cell {
    pub(crate) fault: Fault,
    pub(crate) extent: Extent,
    /// How many of the requests that the fault applies to pass first.
    pub(crate) skipped: usize,
}
