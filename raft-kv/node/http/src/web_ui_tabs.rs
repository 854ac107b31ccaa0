//! Lets an application add tabs to the web UI, and renders the layout that all tabs share.
//!
//! The site authenticates the visitor, and rejects cross-site requests. The application renders the
//! content with the permissions of that visitor. So unlike the status page, a tab is never shared
//! between requests.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{self, HeaderMap};
use hyper::http::uri::Authority;
use hyper::{Request, StatusCode, Uri};
use raft_node_protocol::access::Token;
use raft_node_protocol::host_of;

use crate::handler::BoxFuture;
use crate::html::escape_html;
use crate::routes::{CONTENT_TYPE_HTML, HttpResponse, build_response};

/// The tab with the status of the cluster, which every node has.
pub(crate) const CLUSTER_TAB: Tab = Tab {
    path: "/",
    name: "Cluster",
};

/// A tab of the status page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tab {
    /// The URL path of the tab, which has one segment, such as `/orders`.
    pub path: &'static str,
    /// The text of the tab's link.
    pub name: &'static str,
}

/// The user who requests a page of the web UI.
#[derive(Clone, Debug, Default)]
pub struct Visitor {
    /// The name of the user; empty without TLS.
    pub user: String,
    /// The token with which the user has authenticated. `None` with a client certificate.
    pub token: Option<Token>,
}

/// The rendered content of a tab.
#[derive(Debug)]
pub struct TabContent {
    /// The HTTP status of the response.
    pub status: StatusCode,
    /// What the page shows, such as a key, for the title of the window. Empty for the tab's start.
    pub subject: String,
    /// The HTML inside the `<main>` element. If it has a link with the attribute `data-follow`, the
    /// page shows the content behind that link instead. It then leaves out the elements of the class
    /// `later-part`, unless this content has one too.
    pub html: String,
}

/// The tabs that an application adds to the web UI.
pub trait Tabs: Send + Sync {
    /// Returns the tabs, in the order of their links.
    fn list(&self) -> &'static [Tab];

    /// Returns the style sheet of the tabs, which applies in addition to that of the status page.
    fn style_sheet(&self) -> &'static str;

    /// Renders a tab for the query of its URL. Every user can request a tab, also while
    /// authentication is enabled. So a tab must only show data that the visitor may read.
    fn render(self: Arc<Self>, tab: Tab, query: String, visitor: Visitor) -> BoxFuture<TabContent>;
}

/// The layout around the `<main>` element of a page: title, header and links to the tabs.
pub(crate) struct PageLayout<'a> {
    pub(crate) node_id: u64,
    pub(crate) title: &'a str,
    pub(crate) current_tab: Tab,
    /// The tabs that the visitor may open.
    pub(crate) tabs: Vec<Tab>,
    /// The user for whom the page is rendered; empty if the page is the same for all users.
    pub(crate) user: &'a str,
}

impl PageLayout<'_> {
    /// Renders the whole HTML page around the element `main`.
    pub(crate) fn render_page(&self, main: &str) -> String {
        let node = self.node_id;
        let title = escape_html(self.title);
        let links = self.render_tab_links();
        let style = match self.current_tab {
            CLUSTER_TAB => "",
            _ => "<link rel=\"stylesheet\" href=\"tabs.css\">\n",
        };
        let user = match self.user {
            "" => String::new(),
            user => format!("<span>user {}</span>", escape_html(user)),
        };

        format!(
            r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>{title}</title>
<link rel="stylesheet" href="page.css">
{style}<script src="page.js" defer></script>
<body class="status-page">
<header><h1>raft-kv, node {node}</h1>{links}{user}</header>
<p class="lost" role="alert" hidden></p>
{main}
</html>
"#
        )
    }

    fn render_tab_links(&self) -> String {
        if self.tabs.len() < 2 {
            return String::new();
        }

        let link = |tab: &Tab| {
            let Tab { path, name } = tab;
            if *tab == self.current_tab {
                format!(r#"<a href="{path}" aria-current="page">{name}</a>"#)
            } else {
                format!(r#"<a href="{path}">{name}</a>"#)
            }
        };
        let links: String = self.tabs.iter().map(link).collect();
        format!("<nav>{links}</nav>")
    }
}

/// Responds to the request for a tab. `may_monitor` tells whether the visitor may open
/// [`CLUSTER_TAB`].
pub(crate) async fn respond(
    tabs: &Arc<dyn Tabs>,
    tab: Tab,
    node_id: u64,
    request: &Request<Incoming>,
    visitor: Visitor,
    may_monitor: bool,
) -> HttpResponse {
    let title = format!("{}, node {node_id}", tab.name);
    let cluster = may_monitor.then_some(CLUSTER_TAB);
    let layout = PageLayout {
        node_id,
        title: &title,
        current_tab: tab,
        tabs: cluster.iter().chain(tabs.list()).copied().collect(),
        user: &visitor.user,
    };
    if is_cross_site_request(request.headers()) {
        let page = layout.render_page(&render_continue_link(tab, request.uri()));
        return build_response(StatusCode::FORBIDDEN, CONTENT_TYPE_HTML, page);
    }

    if is_alias_of_localhost(request.headers()) {
        let page = r#"<main class="status"><p>Open this page as localhost.</p></main>"#;
        return build_response(
            StatusCode::FORBIDDEN,
            CONTENT_TYPE_HTML,
            layout.render_page(page),
        );
    }

    let query = request.uri().query().unwrap_or_default();
    let content = tabs
        .clone()
        .render(tab, query.into(), visitor.clone())
        .await;
    let title = match content.subject.as_str() {
        "" => title.clone(),
        subject => format!("{subject} – {title}"),
    };
    let main = format!(
        r#"<main class="status" data-title="{}" data-node="{node_id}">{}</main>"#,
        escape_html(&title),
        content.html
    );

    if is_refresh(request.uri()) {
        build_response(content.status, CONTENT_TYPE_HTML, main)
    } else {
        let layout = PageLayout {
            title: &title,
            ..layout
        };
        build_response(content.status, CONTENT_TYPE_HTML, layout.render_page(&main))
    }
}

/// Whether the page's script asks for a refresh, which has only the `<main>` element.
pub(crate) fn is_refresh(uri: &Uri) -> bool {
    let query = uri.query().unwrap_or_default();
    query.split('&').any(|parameter| parameter == "part=main")
}

/// Whether the browser's headers mark a request as cross-site. The other site cannot read the
/// response. But it could measure the response time, and so guess data that the visitor may read.
fn is_cross_site_request(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site");
    let is_other = site.is_some_and(|site| site != "none" && site != "same-origin");
    is_other || headers.contains_key(header::ORIGIN)
}

/// Whether the `Host` header is an address such as `0.0.0.0` or `[::ffff:127.0.0.1]`. Such an
/// address reaches a node on `localhost`, but a browser does not say which site has caused the
/// request.
fn is_alias_of_localhost(headers: &HeaderMap) -> bool {
    let host = headers
        .get(header::HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let address = host.and_then(|host| host_of(host.host()).parse::<IpAddr>().ok());
    address.is_some_and(|address| address.is_unspecified() || address.to_canonical() != address)
}

/// Renders a `<main>` element with only a link to continue, for a visitor who has followed a link
/// from another site.
fn render_continue_link(tab: Tab, uri: &Uri) -> String {
    let path = tab.path;
    let query = escape_html(uri.query().unwrap_or_default());
    format!(
        r#"<main class="status"><p>Another site has sent you here. <a href="{path}?{query}">Show the page</a></p></main>"#
    )
}
