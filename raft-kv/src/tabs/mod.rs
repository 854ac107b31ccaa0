//! The web UI's tabs that show the store's data: keys and locks.
//!
//! The tabs are an ordinary client of their node, and act as the visitor, so the store checks the
//! permissions of each read. They never write, and read only from this node.
//!
//! Each request does a bounded amount of work, and links to the next page. All HTML is rendered on
//! the server, so the tabs work without JavaScript. [`render`] escapes every key and every value.
//!
//! [`view_url`] parses and formats URLs, [`store_reader`] reads keys, and [`concurrency_limit`]
//! limits the load. The other modules each render one part of a page.

mod folder;
mod key;
mod locks;
mod reader;
mod search;
mod show;
mod tree;
mod turns;
mod view;

use std::sync::Arc;
use std::time::Duration;

use raft_kv_api::{KvStatus, NodeStatus, bytes_text, state_percent};
use raft_kv_service::KvService;
use raft_node_http::html::{count, text};
use raft_node_http::{BoxFuture, Site, StatusCode, Tab, TabContent, Tabs, Visitor};
use raft_node_runtime::HttpPort;
use tokio::time::{Instant, timeout_at};

use reader::{Connect, Reader};
use turns::Turns;
use view::{SEARCH_BYTES_MAX, View};

const KEYS: Tab = Tab {
    path: "/keys",
    name: "Keys",
};
const LOCKS: Tab = Tab {
    path: "/locks",
    name: "Locks",
};

/// The timeout of a tab request, including the wait for a permit of the [`RenderLimiter`].
const TIME_MAX: Duration = Duration::from_secs(10);

/// Creates the HTTP site of a store node: the standard pages, and the tabs for keys and locks.
pub(crate) fn site(port: &HttpPort<KvService>) -> Site {
    let tabs = DataTabs {
        node: port.config.id,
        connect: reader::connector(port),
        turns: Turns::new(),
    };
    Site::of(port)
        .with_endpoints_variable("RAFT_ENDPOINTS")
        .with_tabs(Arc::new(tabs))
}

/// Why a tab cannot show what was asked for.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Error {
    #[error("This address is not valid: {0}.")]
    Address(&'static str),
    #[error("Access is denied: {0}.")]
    Denied(String),
    #[error("The history before revision {oldest} is compacted.")]
    Compacted { oldest: u64 },
    #[error("The store refuses this read: {0}.")]
    Refused(String),
    #[error("This node cannot read now: {0}.")]
    Unavailable(String),
}

impl Error {
    /// The HTTP status of the error. It does not depend on the data, because other sites may be
    /// able to tell statuses apart.
    fn status(&self) -> StatusCode {
        match self {
            Self::Address(_) => StatusCode::BAD_REQUEST,
            Self::Denied(_) => StatusCode::FORBIDDEN,
            Self::Compacted { .. } | Self::Refused(_) => StatusCode::OK,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Renders a tab that shows only this error. The search field keeps `search_text`.
    fn content(&self, searched: &str) -> TabContent {
        TabContent {
            status: self.status(),
            html: layout(searched, "", &self.html(), ""),
        }
    }

    fn html(&self) -> String {
        let words = show::line(self.to_string().as_bytes());
        format!(r#"<p class="problem" role="alert">{words}</p>"#)
    }
}

/// The web UI's tabs for keys and locks.
struct DataTabs {
    node: u64,
    connect: Box<Connect>,
    turns: Turns,
}

impl Tabs for DataTabs {
    fn list(&self) -> &'static [Tab] {
        &[KEYS, LOCKS]
    }

    fn style(&self) -> &'static str {
        include_str!("tabs.css")
    }

    fn draw(self: Arc<Self>, tab: Tab, query: String, visitor: Visitor) -> BoxFuture<TabContent> {
        Box::pin(async move {
            let view = match View::parse(tab, &query) {
                Ok(view) => view,
                Err(error) => return error.content(""),
            };

            let deadline = Instant::now() + TIME_MAX;
            let drawn = timeout_at(deadline, self.content(&view, visitor, deadline)).await;
            let too_late = |_| Err(Error::Unavailable("it is too busy".into()));

            match drawn.unwrap_or_else(too_late) {
                Ok(html) => TabContent {
                    status: StatusCode::OK,
                    html,
                },
                Err(error) => error.content(view.searched()),
            }
        })
    }
}

impl DataTabs {
    async fn content(
        &self,
        view: &View,
        visitor: Visitor,
        deadline: Instant,
    ) -> Result<String, Error> {
        let _turn = self.turns.wait(&visitor.user).await;
        let reader = (self.connect)(visitor, deadline)?;

        // Read the revision first, so that the data on the page is at least that new.
        let revision = reader.revision().await?;
        let body = body(&reader, view).await?;
        let status = reader.status().await;

        let usage = status.as_ref().map(usage).unwrap_or_default();
        let source = self.source(revision, status.as_ref());
        Ok(layout(view.searched(), &usage, &body, &source))
    }

    /// Renders the footer, which names the node and the revision that were read. It warns if the
    /// node has no leader, because the data may then be stale.
    fn source(&self, revision: u64, status: Option<&NodeStatus>) -> String {
        let node = self.node;
        let source = format!("Read from node {node} at revision {revision}.");
        if status.is_some_and(|status| status.leader.is_none()) {
            format!(r#"{source} <b class="warn">▲ It knows no leader, so this may be old.</b>"#)
        } else {
            source
        }
    }
}

/// Renders the main area of a tab: search results, locks, or the key tree with a details pane.
async fn body(reader: &Reader, view: &View) -> Result<String, Error> {
    let (tree, details) = match view {
        View::Search { text, from } => return search::draw(reader, text, from).await,
        View::Locks { from } => return locks::draw(reader, from).await,
        View::Folder(folder) => (
            tree::draw(reader, folder, folder, view).await?,
            folder::draw(reader, folder, folder).await?,
        ),
        View::From(path) => {
            let folder = tree::parent(path);
            (
                tree::draw(reader, &folder, path, view).await?,
                folder::draw(reader, &folder, path).await?,
            )
        }
        View::Key(version) => {
            let folder = tree::folder_of(&version.key);
            (
                tree::draw(reader, &folder, &version.key, view).await?,
                key::draw(reader, version).await?,
            )
        }
    };

    Ok(format!(
        r#"<div class="panes"><nav class="tree" aria-label="Keys">{tree}</nav><section class="details">{details}</section></div>"#
    ))
}

/// Renders the frame of a tab. Every view has the same outer elements, so that a live update keeps
/// the text that the visitor is typing.
fn layout(searched: &str, usage: &str, body: &str, source: &str) -> String {
    let action = KEYS.path;
    let searched = text(searched);
    format!(
        r#"<div class="bar"><form action="{action}" role="search"><input type="search" name="search" value="{searched}" maxlength="{SEARCH_BYTES_MAX}" placeholder="Search keys" aria-label="Search keys" required></form><p class="usage">{usage}</p></div>
<div class="content">{body}</div>
<p class="source">{source}</p>"#
    )
}

/// Renders the key and lease counts, and the use of the storage quota. Empty if the node hides the
/// sizes from the visitor.
fn usage(status: &NodeStatus) -> String {
    // A node hides the sizes by reporting zeros. Its real disk usage is never 0, because it has a
    // log.
    if status.disk_bytes == 0 {
        return String::new();
    }

    let keys = count(status.keys().unwrap_or(0), "key", "keys");
    let leases = count(status.leases(), "lease", "leases");
    let counts = format!("<span>{keys}</span><span>{leases}</span>");
    let used = bytes_text(status.state_bytes);
    if status.state_max == 0 {
        return format!("{counts}<span>{used}, no limit</span>");
    }

    let max = bytes_text(status.state_max);
    let percent = state_percent(status.state_bytes, status.state_max);
    let level = match percent {
        100.. => "bad",
        80.. => "warn",
        _ => "good",
    };
    format!(
        r#"{counts}<span>{used} of {max}</span><span class="{level}"><progress max="100" value="{percent}" aria-label="Used space"></progress> {percent} % full</span>"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usage_warns_before_the_store_is_full() {
        let usage_of = |state_bytes, state_max| {
            let mut status = NodeStatus::default();
            status.disk_bytes = 1;
            status.state_bytes = state_bytes;
            status.state_max = state_max;
            usage(&status)
        };

        assert!(usage_of(79, 100).contains("79 B of 100 B</span><span class=\"good\">"));
        assert!(usage_of(80, 100).contains("class=\"warn\""));
        assert!(usage_of(100, 100).contains("class=\"bad\""));
        assert!(usage_of(100, 0).contains("100 B, no limit"));
    }
}
