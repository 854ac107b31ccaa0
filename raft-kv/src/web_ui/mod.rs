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

mod change_preview;
mod concurrency_limit;
mod folder_details;
mod key_details;
mod key_tree;
mod locks;
mod render;
mod search;
mod store_reader;
mod view_url;

use std::sync::Arc;
use std::time::Duration;

use raft_kv_api::{KvStatus, NodeStatus, bytes_text, state_percent};
use raft_kv_service::KvService;
use raft_node_http::html::{count_with_noun, escape_html};
use raft_node_http::{BoxFuture, Site, StatusCode, Tab, TabContent, Tabs, Visitor};
use raft_node_runtime::HttpPort;
use tokio::time::{Instant, timeout_at};

use concurrency_limit::RenderLimiter;
use store_reader::{Reader, ReaderFactory};
use view_url::{SEARCH_LENGTH_MAX, View};

const KEYS_TAB: Tab = Tab {
    path: "/keys",
    name: "Keys",
};
const LOCKS_TAB: Tab = Tab {
    path: "/locks",
    name: "Locks",
};

/// The timeout of a tab request, including the wait for a permit of the [`RenderLimiter`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the HTTP site of a store node: the standard pages, and the tabs for keys and locks.
pub(crate) fn site(port: &HttpPort<KvService>) -> Site {
    let tabs = DataTabs {
        node_id: port.config.id,
        new_reader: store_reader::reader_factory(port),
        limiter: RenderLimiter::new(),
    };
    Site::for_port(port)
        .with_endpoints_variable("RAFT_ENDPOINTS")
        .with_tabs(Arc::new(tabs))
}

/// Why a tab cannot show what was asked for.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Error {
    #[error("This address is not valid: {0}.")]
    InvalidUrl(&'static str),
    #[error("Access is denied: {0}.")]
    Denied(String),
    #[error("The history before revision {oldest} is compacted.")]
    Compacted { oldest: u64 },
    #[error("The store refuses this read: {0}.")]
    Rejected(String),
    #[error("This node cannot read now: {0}.")]
    Unavailable(String),
}

impl Error {
    /// The HTTP status of the error. It does not depend on the data, because other sites may be
    /// able to tell statuses apart.
    fn http_status(&self) -> StatusCode {
        match self {
            Self::InvalidUrl(_) => StatusCode::BAD_REQUEST,
            Self::Denied(_) => StatusCode::FORBIDDEN,
            Self::Compacted { .. } | Self::Rejected(_) => StatusCode::OK,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Renders a tab that shows only this error. The search field keeps `search_text`.
    fn to_tab_content(&self, search_text: &str) -> TabContent {
        TabContent {
            status: self.http_status(),
            subject: String::new(),
            html: render_layout(search_text, "", &self.to_html(), ""),
        }
    }

    fn to_html(&self) -> String {
        let message = render::escaped_line(self.to_string().as_bytes());
        format!(r#"<p class="problem" role="alert">{message}</p>"#)
    }
}

/// The web UI's tabs for keys and locks.
struct DataTabs {
    node_id: u64,
    new_reader: Box<ReaderFactory>,
    limiter: RenderLimiter,
}

impl Tabs for DataTabs {
    fn list(&self) -> &'static [Tab] {
        &[KEYS_TAB, LOCKS_TAB]
    }

    fn style_sheet(&self) -> &'static str {
        include_str!("tabs.css")
    }

    fn render(self: Arc<Self>, tab: Tab, query: String, visitor: Visitor) -> BoxFuture<TabContent> {
        Box::pin(async move {
            let view = match View::parse(tab, &query) {
                Ok(view) => view,
                Err(error) => return error.to_tab_content(""),
            };

            let deadline = Instant::now() + REQUEST_TIMEOUT;
            let rendered = timeout_at(deadline, self.render_view(&view, visitor, deadline)).await;
            let timed_out = |_| Err(Error::Unavailable("it is too busy".into()));

            match rendered.unwrap_or_else(timed_out) {
                Ok(html) => TabContent {
                    status: StatusCode::OK,
                    subject: view.subject(),
                    html,
                },
                Err(error) => error.to_tab_content(view.search_text()),
            }
        })
    }
}

impl DataTabs {
    async fn render_view(
        &self,
        view: &View,
        visitor: Visitor,
        deadline: Instant,
    ) -> Result<String, Error> {
        let _permit = self.limiter.acquire(&visitor.user).await;
        let reader = (self.new_reader)(visitor, deadline)?;

        // Read the revision first, so that the data on the page is at least that new.
        let revision = reader.revision().await?;
        let body = render_body(&reader, view).await?;
        let status = reader.status().await;

        let usage = status
            .as_ref()
            .map(render_storage_usage)
            .unwrap_or_default();
        let source = self.render_footer(revision, status.as_ref());
        Ok(render_layout(view.search_text(), &usage, &body, &source))
    }

    /// Renders the footer, which names the node and the revision that were read. It warns if the
    /// node has no leader, because the data may then be stale.
    fn render_footer(&self, revision: u64, status: Option<&NodeStatus>) -> String {
        let node = self.node_id;
        let source = format!("Read from node {node} at revision {revision}.");
        if status.is_some_and(|status| status.leader.is_none()) {
            format!(r#"{source} <b class="warn">▲ It knows no leader, so this may be old.</b>"#)
        } else {
            source
        }
    }
}

/// Renders the main area of a tab: search results, locks, or the key tree with a details pane.
async fn render_body(reader: &Reader, view: &View) -> Result<String, Error> {
    let (tree, details) = match view {
        View::Search { text, from } => return search::render_results(reader, text, from).await,
        View::Locks { from } => return locks::render_locks(reader, from).await,
        View::Queue { name, skip } => return locks::render_queue(reader, name, *skip).await,
        View::Folder(folder) => (
            key_tree::render_tree(reader, folder, folder, view).await?,
            folder_details::render_folder(reader, folder, folder).await?,
        ),
        View::FolderFrom(path) => {
            let folder = key_tree::parent_folder(path);
            (
                key_tree::render_tree(reader, &folder, path, view).await?,
                folder_details::render_folder(reader, &folder, path).await?,
            )
        }
        View::Key(version) => {
            let folder = key_tree::folder_of(&version.key);
            (
                key_tree::render_tree(reader, &folder, &version.key, view).await?,
                key_details::render_key(reader, version).await?,
            )
        }
    };

    Ok(format!(
        r#"<div class="panes"><nav class="tree" aria-label="Keys">{tree}</nav><section class="details">{details}</section></div>"#
    ))
}

/// Renders the frame of a tab. Every view has the same outer elements, so that a live update keeps
/// the text that the visitor is typing.
fn render_layout(search_text: &str, usage: &str, body: &str, source: &str) -> String {
    let action = KEYS_TAB.path;
    let search_text = escape_html(search_text);
    format!(
        r#"<div class="bar"><form action="{action}" role="search"><input type="search" name="search" value="{search_text}" maxlength="{SEARCH_LENGTH_MAX}" placeholder="Search keys" aria-label="Search keys" required></form><p class="usage">{usage}</p></div>
<div class="content">{body}</div>
<p class="source">{source}</p>"#
    )
}

/// Renders the key and lease counts, and the use of the storage quota. Empty if the node hides the
/// sizes from the visitor.
fn render_storage_usage(status: &NodeStatus) -> String {
    // A node hides the sizes by reporting zeros. Its real disk usage is never 0, because it has a
    // log.
    if status.disk_bytes == 0 {
        return String::new();
    }

    let keys = count_with_noun(status.keys().unwrap_or(0), "key", "keys");
    let leases = count_with_noun(status.leases(), "lease", "leases");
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
    fn storage_usage_warns_at_80_percent_of_the_quota() {
        let usage_of = |state_bytes, state_max| {
            let mut status = NodeStatus::default();
            status.disk_bytes = 1;
            status.state_bytes = state_bytes;
            status.state_max = state_max;
            render_storage_usage(&status)
        };

        assert!(usage_of(79, 100).contains("79 B of 100 B</span><span class=\"good\">"));
        assert!(usage_of(80, 100).contains("class=\"warn\""));
        assert!(usage_of(100, 100).contains("class=\"bad\""));
        assert!(usage_of(100, 0).contains("100 B, no limit"));
    }
}
