//! The tabs of the web UI that show keys and locks, as HTTP clients see them.

use std::time::Duration;

use bytes::Bytes;
use raft_kv::client::Client;
use raft_kv::client::raw::lock_queue;
use raft_kv_api::{KEY_BYTES_MAX, STEPS_MAX, VALUE_BYTES_MAX};
use tokio::task::block_in_place;

use crate::http::{get, send_raw_request};
use crate::node_harness::{Nodes, wait_until};

/// A cluster of one node.
struct Store {
    _nodes: Nodes,
    client: Client,
    address: String,
}

impl Store {
    async fn with_keys(keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        let nodes = Nodes::start(1).await;
        let client = nodes.client();
        client.confirm_quorum().await.unwrap();

        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        for keys in keys.chunks(STEPS_MAX) {
            let mut transaction = client.transaction();
            for key in keys {
                transaction = transaction.then_put(key.clone(), "v");
            }
            assert!(transaction.await.unwrap().succeeded);
        }

        Self {
            address: nodes.cluster[&1].clone(),
            client,
            _nodes: nodes,
        }
    }

    fn page(&self, path: &str) -> String {
        let response = block_in_place(|| get(&self.address, path));
        assert_eq!(response.status, 200, "{path}: {}", response.body);
        response.body
    }

    /// Returns the page at `path`, and all pages that follow through the links with `label`.
    fn pages(&self, path: &str, label: &str) -> Vec<String> {
        let mut pages = vec![self.page(path)];
        while let Some(next) = link(pages.last().unwrap(), label) {
            pages.push(self.page(&next));
        }
        pages
    }
}

/// The address of the first link with this label.
fn link(html: &str, label: &str) -> Option<String> {
    let (before, _) = html.split_once(&format!(">{label}</a>"))?;
    let (_, href) = before.rsplit_once("href=\"")?;
    Some(href.split_once('"')?.0.replace("&amp;", "&"))
}

/// The words between two parts of a page, without tags.
fn words(html: &str, start: &str, end: &str) -> String {
    let (_, part) = html.split_once(start).expect(html);
    let (part, _) = part.split_once(end).expect(html);
    let texts = part
        .split('<')
        .filter_map(|tag| Some(tag.split_once('>')?.1));
    let words: Vec<&str> = texts.flat_map(str::split_whitespace).collect();
    words.join(" ")
}

fn tree_text(html: &str) -> String {
    words(html, "All keys</a>", "</nav>")
}

fn rows_text(html: &str) -> String {
    words(html, "<tbody>", "</tbody>")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_tree_expands_the_folders_of_the_selected_key() {
    let store =
        Store::with_keys(["/a", "app", "app/", "app/db/x", "app/db/y", "app/z", "b/c"]).await;

    let page = store.page("/keys");
    assert_eq!(tree_text(&page), "/ 1 app app/ 4 b/ 1");
    assert!(page.contains("<span>7 keys</span>") && page.contains("of 2.0 GiB"));

    let page = store.page("/keys?key=app/db/y");
    assert_eq!(tree_text(&page), "/ 1 app app/ 4 no name db/ 2 x y z b/ 1");
    assert_eq!(
        rows_text(&store.page("/keys?folder=app/db/")),
        "x v 2 y v 2"
    );
    assert!(
        store
            .page("/keys?key=gone")
            .contains("This key does not exist.")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_a_large_folder_list_each_entry_once() {
    let mut keys = Vec::new();
    let mut expected = Vec::new();
    for number in 0..60 {
        // Some folders have more keys than one read returns.
        let size = if number % 20 == 0 { 120 } else { 2 };
        keys.push(format!("{number:02}"));
        keys.extend((0..size).map(|inner| format!("{number:02}/{inner}")));
        expected.push(format!("{number:02} {number:02}/ {size}"));
    }
    let store = Store::with_keys(keys).await;

    let pages = store.pages("/keys", "More");
    let listed: Vec<String> = pages.iter().map(|page| tree_text(page)).collect();
    assert_eq!(listed.len(), 3);
    let folder = store.page("/keys?folder=00/");
    let facts = "120 keys. The table shows only 15 of them.";
    assert!(folder.contains(facts), "{folder}");
    assert_eq!(
        listed.join(" ").replace(" More Previous", ""),
        expected.join(" ")
    );

    let last_page = link(&pages[1], "More").unwrap();
    let backwards = store.pages(&last_page, "Previous");
    let backwards = backwards.iter().rev().map(|page| tree_text(page));
    assert_eq!(backwards.collect::<Vec<_>>(), listed);

    let last = tree_text(&store.page("/keys?key=59/1"));
    assert_eq!(last, "Previous 59/ 2 0 1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_a_search_list_each_match_once() {
    let keys = (0..300).map(|number| format!("{number:03}/{}", ["Red fox", "dog"][number % 2]));
    let store = Store::with_keys(keys).await;

    let pages = store.pages("/keys?search=rED+f", "Continue");
    let found: Vec<usize> = pages
        .iter()
        .map(|page| rows_text(page).matches("Red fox").count())
        .collect();
    assert_eq!(found, [100, 50]);
    assert!(rows_text(&pages[1]).starts_with("200/Red fox"));
    assert!(!pages[0].contains("data-follow"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_finds_the_text_as_it_was_typed_or_as_it_is_shown() {
    let japanese = "語".repeat(100);
    let keys = [br"C:\x64", &b"C:d"[..], b"raw\xff", japanese.as_bytes()];
    let store = Store::with_keys(keys.map(<[u8]>::to_vec)).await;

    let page = store.page("/keys?search=C:%5Cx64");
    assert!(page.contains(r"1 key with “<bdi>C:\x64</bdi>”"), "{page}");
    assert_eq!(rows_text(&page), r"C:\x5cx64 2");
    assert_eq!(rows_text(&store.page("/keys?search=%5CxFF")), r"raw\xff 2");

    let page = store.page(&format!("/keys?search={}", "%E8%AA%9E".repeat(100)));
    assert!(page.contains("1 key with"), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_row_of_a_history_opens_its_own_revision() {
    let store = Store::with_keys(["a<b"]).await;
    for key in ["other", "other", "a<b", "other"] {
        store.client.put(key, "new").await.unwrap();
    }

    let history = store.page("/keys?key=a%3Cb");
    assert!(history.contains("<title>a&lt;b – Keys, node 1</title>"));
    for revision in ["2", "5"] {
        let page = store.page(&link(&history, revision).unwrap());
        assert!(page.contains(&format!("the value at revision {revision}.")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_a_queue_list_all_its_clients_in_arrival_order() {
    let store = Store::with_keys(["other"]).await;
    let client = &store.client;
    let lease = client.grant(Duration::from_secs(600)).await.unwrap();
    let mut expected = Vec::new();
    for position in 0..103 {
        // The order of the keys is not that of their arrival.
        let key = lock_queue::numbered_key(b"job", 1, lease.id(), 999 - position);
        client.put(key, "").lease(&lease).await.unwrap();

        let state = match position {
            0 => "● holds it".to_owned(),
            _ => format!("waits, no. {position}"),
        };
        expected.push(format!("{state} {:x} empty {}", lease.id(), position + 3));
    }

    let queue = link(&store.page("/locks"), "and 97 more").unwrap();
    let pages = store.pages(&queue, "More");
    for page in &pages {
        assert!(page.contains("1 holder, 102 waiting clients"), "{page}");
    }
    let listed: Vec<String> = pages.iter().map(|page| rows_text(page)).collect();
    assert_eq!(listed.join(" ").replace("job ", ""), expected.join(" "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_long_search_stops_early_and_links_to_its_continuation() {
    // Long keys fill the replies of a scan soon.
    let keys = (0..8_700).map(|number| format!("{number:04}{}", "k".repeat(KEY_BYTES_MAX - 4)));
    let store = Store::with_keys(keys.chain(["needle".into()])).await;

    let pages = store.pages("/keys?search=needle", "Continue");
    assert!(pages[0].contains("” in this part</h2>") && pages[0].contains("data-follow"));
    assert!(rows_text(pages.last().unwrap()).starts_with("needle"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_history_goes_back_to_the_creation_or_the_compaction() {
    let store = Store::with_keys(["other"]).await;
    for version in 1..=12 {
        store.client.put("k", format!("v{version}")).await.unwrap();
    }

    let pages = store.pages("/keys?key=k", "Older versions");
    assert_eq!(pages.len(), 2);
    assert!(rows_text(&pages[0]).starts_with("14 12 v12 3 B 13 11 v11"));
    assert_eq!(rows_text(&pages[1]), "4 2 v2 2 B 3 1 v1 2 B");
    let old = link(&pages[1], "4").unwrap();
    assert!(store.page(&old).contains("\nv2</pre>"));

    store.client.compact(13).await.unwrap();
    let compacted = "The history before revision 13 is compacted.";
    let page = store.page("/keys?key=k");
    assert_eq!(rows_text(&page), "14 12 v12 3 B 13 11 v11 3 B");
    assert!(page.contains(compacted));
    assert!(store.page(&old).contains(compacted));
    assert!(
        store
            .page("/keys?key=k&revision=99")
            .contains("does not exist yet")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_key_still_shows_its_history() {
    let store = Store::with_keys(["k"]).await;
    store.client.delete("k").await.unwrap();

    for _ in 0..4 {
        let page = store.page("/keys?key=k");
        assert_eq!(rows_text(&page), "3 deleted 2 1 v 1 B");
        assert!(store.page(&link(&page, "2").unwrap()).contains("\nv</pre>"));
        store.client.put("other", "").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_that_was_written_before_the_compaction_can_be_opened() {
    let store = Store::with_keys(["k"]).await;
    store.client.put("other", "1").await.unwrap();
    store.client.compact(3).await.unwrap();
    store.client.put("k", "mistake").await.unwrap();

    let old = link(&store.page("/keys?key=k"), "2").unwrap();
    assert!(store.page(&old).contains("\nv</pre>"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_locks_tab_shows_the_holder_and_the_waiters_in_arrival_order() {
    let store = Store::with_keys(["jobs/no-lock/1f"]).await;
    let client = &store.client;
    let ttl = Duration::from_secs(600);
    let early = client.grant(ttl).await.unwrap();
    let lock = client
        .lock("jobs/nightly")
        .value("host-a")
        .acquire()
        .await
        .unwrap();

    // The waiter's key is not the last one in byte order, but it arrives last.
    let key = lock_queue::key(b"jobs/nightly", 1, early.id());
    client.put(key, "host-b").lease(&early).await.unwrap();
    client
        .put("services/web", "up")
        .lease(&early)
        .await
        .unwrap();

    let page = store.page("/locks");
    assert!(page.contains("<h2>1 lock or election</h2>"), "{page}");
    let waiter = format!("{:x} host-b 4", early.id());
    assert!(rows_text(&page).starts_with("jobs/nightly ● holds it"));
    assert!(rows_text(&page).ends_with(&format!("host-a 3 waits, no. 1 {waiter}")));

    lock.release().await.unwrap();
    let expected = format!("jobs/nightly ● holds it {waiter}");
    wait_until(async || rows_text(&store.page("/locks")) == expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_semaphore_shows_all_its_holders() {
    let store = Store::with_keys(["other"]).await;
    let client = &store.client;
    let lease = client.grant(Duration::from_secs(600)).await.unwrap();
    for number in 0..8 {
        let key = lock_queue::numbered_key(b"reboot", 7, lease.id(), number);
        client.put(key, "").lease(&lease).await.unwrap();
    }

    let rows = rows_text(&store.page("/locks"));
    assert!(rows.starts_with("reboot ● holds 1 of 7"), "{rows}");
    assert_eq!(rows.matches("● holds").count(), 7);
    assert_eq!(rows.matches("waits, no. 1").count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_keys_and_values_are_escaped_and_truncated() {
    let hostile = "\"'><script>\u{202e}";
    let store = Store::with_keys([vec![0xff; KEY_BYTES_MAX], vec![b'/'; KEY_BYTES_MAX]]).await;
    let client = &store.client;
    client
        .put("large", "<".repeat(VALUE_BYTES_MAX))
        .await
        .unwrap();
    client.put("zeros", vec![0; VALUE_BYTES_MAX]).await.unwrap();
    client
        .put(format!("{hostile}/{hostile}"), hostile)
        .await
        .unwrap();
    let _lock = client
        .lock(format!("{hostile}lock"))
        .value(hostile)
        .acquire()
        .await
        .unwrap();

    let encoded = "%22'%3E%3Cscript%3E%E2%80%AE";
    let longest = link(
        &store.page("/keys"),
        &format!("<bdi>{}…</bdi>", r"\xff".repeat(160)),
    );
    for path in [
        "/keys".to_owned(),
        "/locks".to_owned(),
        "/keys?key=large".to_owned(),
        "/keys?key=zeros".to_owned(),
        format!("/keys?key={}", "/".repeat(KEY_BYTES_MAX)),
        format!("/keys?key={encoded}/{encoded}"),
        format!("/keys?folder={encoded}/"),
        format!("/keys?search=%22%3E%3Cscript%3E&from={encoded}"),
        format!("/locks?from={encoded}"),
        format!("/locks?lock={encoded}lock"),
        longest.unwrap(),
    ] {
        let page = store.page(&path);
        assert_eq!(page.matches("<script").count(), 1, "{path}");
        assert!(!page.contains(['\u{202e}', '\0']), "{path}");
        assert!(!page.contains("does not exist"), "{path}");
        assert!(page.len() < 400 << 10, "{path}: {} bytes", page.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_site_requests_get_no_data() {
    let store = Store::with_keys(["secret"]).await;
    let cases = [
        ("GET", "Host: localhost\r\nSec-Fetch-Site: none", 200),
        ("GET", "Host: localhost\r\nSec-Fetch-Site: same-origin", 200),
        // Another port of the same host.
        ("GET", "Host: localhost\r\nSec-Fetch-Site: same-site", 403),
        ("GET", "Host: localhost\r\nSec-Fetch-Site: cross-site", 403),
        ("GET", "Host: localhost\r\nOrigin: http://evil.example", 403),
        // To these addresses, browsers do not say which site asks.
        ("GET", "Host: 0.0.0.0:7101", 403),
        ("GET", "Host: [::ffff:7f00:1]:7101", 403),
        ("GET", "Host: [::1]:7101", 200),
        // DNS rebinding.
        (
            "GET",
            "Host: evil.example\r\nSec-Fetch-Site: same-origin",
            421,
        ),
        ("POST", "Host: localhost", 405),
    ];

    for (method, headers, status) in cases {
        let line = format!("{method} /keys?part=main");
        let response =
            block_in_place(|| send_raw_request(&store.address, &line, &format!("{headers}\r\n")));
        assert_eq!(response.status, status, "{headers}");
        assert_eq!(response.body.contains("secret"), status == 200, "{headers}");
        assert!(response.head.contains("cache-control: no-store"));
        assert!(!response.head.contains("access-control"));
    }
}

#[cfg(feature = "tls")]
pub(crate) mod permissions {
    use std::path::Path;

    use base64::prelude::{BASE64_STANDARD, Engine};
    use raft_kv_api::access::Token;
    use raft_kv_api::{Permissions, Role};
    use xtask_testing::http::Http;

    use super::*;
    use crate::access_control::{change_access, stored_token, user_with_grants};
    use crate::tls;

    /// Fetches a page with `token` if there is one, or else with the certificate in a directory.
    /// Follows redirections. Returns the page with its status at the end.
    pub(crate) fn fetch(
        address: &str,
        path: &str,
        certificates: &Path,
        token: Option<&Token>,
    ) -> String {
        let node = match token {
            Some(token) => {
                let login = BASE64_STANDARD.encode(format!("{}:{}", token.user(), token.secret()));
                let node = Http::tls(address, certificates).unwrap();
                node.with_header("Authorization", &format!("Basic {login}"))
            }
            None => Http::mutual_tls(address, certificates).unwrap(),
        };

        let response = block_in_place(|| node.get(path)).unwrap();
        format!("{}{}", response.text(), response.status)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow; use cargo xtask test"]
    async fn an_invalid_token_is_rejected_even_with_a_valid_certificate() {
        let nodes = tls::Nodes::start(|config| config).await;
        let certificates = nodes.ca.user("admin");
        let admin = || Http::mutual_tls(&nodes.cluster[&1], &certificates).unwrap();
        let status = |node: Http| block_in_place(|| node.get("/metrics")).unwrap().status;
        assert_eq!(status(admin()), 200);

        let unknown = Token::generate("admin").unwrap();
        for token in [unknown.secret(), "malformed"] {
            let node = admin().with_header("Authorization", &format!("Bearer {token}"));
            assert_eq!(status(node), 401);
        }
    }

    /// A company's CA also issues certificates for other purposes.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow; use cargo xtask test"]
    async fn a_certificate_without_a_user_is_rejected_even_with_authentication_disabled() {
        let nodes = tls::Nodes::start_open(|config| config).await;
        let admin = nodes.client(Some(nodes.ca.user("admin")));
        admin.put("secret", "1").await.unwrap();

        let printer = nodes.ca.issue("printer", &[], &[]);
        for path in ["/keys?key=secret", "/locks", "/metrics", "/status.json"] {
            let page = fetch(&nodes.cluster[&1], path, &printer, None);
            assert!(page.ends_with("401"), "{path}: {page}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow; use cargo xtask test"]
    async fn each_user_sees_only_what_it_may_read() {
        let nodes = tls::Nodes::start(|config| config).await;
        let certificates = nodes.ca.user("admin");
        let admin = nodes.client(Some(certificates.clone()));
        for key in ["app/db/secret", "app/web/a", "app/web/b/c", "shared/d"] {
            admin.put(key, format!("value of {key}")).await.unwrap();
        }
        let lock = |name| admin.lock(name).ttl(Duration::from_secs(600)).acquire();
        let _hidden = lock("app/db/secret-lock").await.unwrap();
        let _shown = lock("shared/lock").await.unwrap();

        let token = Token::generate("web").unwrap();
        change_access(&admin, |access| {
            let mut web = user_with_grants(&[
                (Permissions::Read, "app/web/"),
                (Permissions::Read, "app/web/b"),
                (Permissions::Write, "app/db/"),
            ]);
            web.tokens.push(stored_token(&token));
            web.roles.insert("reader".into());
            let reader = Role {
                grants: user_with_grants(&[(Permissions::Read, "shared/")]).grants,
                ..Role::default()
            };
            access.roles.insert("reader".into(), reader);
            access.users.insert("web".into(), web);
            access.users.insert("monitor".into(), user_with_grants(&[]));
        })
        .await;

        // While authentication is disabled, the tabs already keep to the grants.
        let address = &nodes.cluster[&1];
        let as_web = |path: &str| fetch(address, path, &certificates, Some(&token));
        let is_limited =
            |page: String| page.ends_with("200") && tree_text(&page) == "app/ 2 shared/ 2";
        wait_until(async || is_limited(as_web("/keys"))).await;
        assert!(as_web("/keys?key=app/db/secret").ends_with("403"));
        change_access(&admin, |access| access.auth_enabled = true).await;

        // A node without a leader shows nothing, and a busy machine can cause an election.
        let shown = async |path: &str, certificates: &Path, token: Option<&Token>| {
            let page = async || {
                Some(fetch(address, path, certificates, token)).filter(|page| page.ends_with("200"))
            };
            crate::node_harness::wait_for_some(page).await
        };

        // The start page leads to the keys, once the node has learned that authentication is
        // enabled.
        wait_until(async || as_web("/").contains("All keys")).await;

        // The keys come without sizes, and without a link to the cluster.
        let page = shown("/", &certificates, Some(&token)).await;
        assert_eq!(tree_text(&page), "app/ 2 shared/ 2");
        assert!(!page.contains("GiB") && !page.contains("Cluster"), "{page}");

        for path in ["/keys", "/keys?folder=app/db/", "/keys?search=e", "/locks"] {
            let for_web = shown(path, &certificates, Some(&token)).await;
            assert!(!for_web.contains("secret"), "{for_web}");
            assert!(
                shown(path, &certificates, None).await.contains("secret"),
                "{path}"
            );
        }
        let locks = shown("/locks", &certificates, Some(&token)).await;
        assert!(rows_text(&locks).starts_with("shared/lock ● holds it"));

        // A key is rejected, whether or not it exists.
        for key in ["app/db/secret", "app/db/secret&revision=2", "app/db/none"] {
            wait_until(async || {
                let page = as_web(&format!("/keys?key={key}"));
                assert!(!page.contains("value of"), "{page}");
                page.ends_with("403") && page.contains("user web may not read")
            })
            .await;
        }
        assert!(as_web("/tabs.css").ends_with("200"));
        assert!(as_web("/?part=main").ends_with("401"));
        assert!(as_web("/metrics").ends_with("401"));

        let page = shown("/keys", &nodes.ca.user("monitor"), None).await;
        assert!(page.contains("GiB") && page.contains("There are no keys that you may read."));

        change_access(&admin, |access| {
            access.users.get_mut("web").unwrap().tokens.clear();
        })
        .await;
        wait_until(async || as_web("/keys").ends_with("401")).await;
    }
}
