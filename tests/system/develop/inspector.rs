//! The inspector of a session: its API with curl, and its page in Chromium.

use std::fs;
use std::path::PathBuf;

use mesh_harness::Result;
use mesh_harness::browser::Browser;
use mesh_harness::probe::PATIENCE;
use serde_json::{Value, json};
use tokio::net::{TcpListener, UnixStream};
use tokio::task::JoinSet;

use super::support::{DEV, OTHER, Office, ROOT};

const API: &str = "127.0.0.1:4040/api/requests";

const AGENT: &str = r#"
[[service]]
name = "web"
address = "127.0.0.1:9000"
port = 80
protocol = "http"
listen = "127.0.0.1:80"
[[service]]
name = "orders"
address = "127.0.0.1:9001"
port = 80
protocol = "http"
[[service]]
name = "db"
address = "127.0.0.1:8001"
protocol = "tcp"
[agent]
proxies = ["10.99.0.1:7441"]
[[workload]]
name = "web"
who = ["user:alice"]
intercept = ["web"]
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspector_shows_replays_and_exports_requests() -> Result {
    let office = Office::with(AGENT, "")?;
    let (laptop, shared) = (&office.laptop, office.shared.dir());
    fs::write(shared.join("echo.js"), include_str!("inspector.js"))?;
    laptop.sh(ROOT, "chmod a+r /shared/echo.js; mkdir -m 777 /shared/run")?;
    let _original =
        office
            .remote
            .start(ROOT, "nodejs /shared/echo.js original 9000", "listening")?;
    let _own = laptop.start(
        DEV,
        "nodejs /shared/echo.js own 3000 /shared/run/page",
        "listening",
    )?;
    let _session = laptop.start(
        DEV,
        "mesh session start a1/web --intercept 3000 --path /own",
        "inspector: http://127.0.0.1:4040",
    )?;
    let get = |path: &str| laptop.sh(DEV, &format!("curl -fsS '{API}/{path}'"));
    let get_json = |path: &str| -> Result<Value> { Ok(serde_json::from_str(&get(path)?)?) };

    let echo = office.exec(r#"curl -fsS --compressed 'web/cart?a=b%20c' -H 'Authorization: opensesame' -H 'Host: shop.invalid' -H "$(printf 'baggage: z=0,\ta=1')" -d "<img src=x> it's \$HOME""#)?;
    let large = office.exec(
        "curl -fsS web/own -H 'Cookie: opensesame' -H 'X-Api-Key: opensesame' -o /dev/null; curl -fsS db:8001 -o /dev/null
        head -c 1048577 /dev/zero | curl -fsS --compressed web/large --data-binary @-",
    )?;
    assert!(large.contains(r#""bytes":1048577"#), "{large}");
    let list = get_json("http")?;
    let rows: Value = (0..5)
        .map(|index| &list["requests"][index])
        .map(|entry| {
            json!([
                entry["id"],
                entry["direction"],
                entry["request"]["uri"],
                entry["request"]["cut"],
                entry["error"]
            ])
        })
        .collect();
    let expected = json!([
        ["5", "outgoing", "/large", true, null],
        ["4", "outgoing", null, null, null],
        ["3", "intercepted", "/own", false, null],
        ["2", "outgoing", "/own", false, null],
        ["1", "outgoing", "/cart?a=b%20c", false, null],
    ]);
    assert_eq!(rows, expected);
    assert!(list["requests"][1]["response_bytes"].as_u64() > Some(0));
    assert!(echo.contains("a=1,mesh-session=alice-"), "{echo}");

    for path in ["http", "har", "http/1/curl", "http/3?mask=true"] {
        let text = get(path)?;
        assert!(
            text.contains("[masked]") && !text.contains("opensesame"),
            "{path}"
        );
    }
    assert!(get("http/1")?.contains("opensesame"));
    let har = &get_json("har")?["log"]["entries"][0];
    assert_eq!(har["request"]["queryString"][0]["value"], "b c");
    assert_eq!(har["response"]["content"]["text"], echo);
    assert!(!har["request"].to_string().contains("alice-"), "{har}");
    let command = get("http/1/curl?mask=false")?;
    assert!(!command.contains('\t'), "{command}");
    assert_eq!(office.exec(&command)?, echo);
    assert!(get("http/3/curl")?.contains("http://127.0.0.1:3000/own"));

    for (replay, expected) in [
        (json!({"id": "3"}), "location: /api/requests/http/7"),
        (json!({"id": "4"}), "is a connection"),
        (json!({"id": "5"}), "not recorded completely"),
        (json!({"id": "99"}), "404 Not Found"),
        (json!({"id": "1", "uri": "cart"}), "uri: expected a path"),
    ] {
        let response = laptop.sh(DEV, &format!("curl -si {API}/http --json '{replay}'"))?;
        assert!(response.contains(expected), "{response}");
    }

    let (mut browser, _bridge) = open_page(&office, "#7").await?;
    browser.wait_for("#response", r#""name": "own""#).await?;
    browser.wait_for("#response", r#""replay": "3""#).await?;
    browser.wait_for("#rows", "/large").await?;
    // The browser may drop keys just after it has loaded a page.
    let focus = async {
        while browser.value("document.activeElement.id").await? != "filter" {
            browser.press("/").await?;
        }
        browser.value("filter.select()").await
    };
    tokio::time::timeout(PATIENCE, focus).await??;
    browser.write("post cart").await?;
    browser.until("rows.children.length == 2").await?;
    browser.value("rows.lastChild.click()").await?;
    let request = browser.wait_for("#request", "<img src=x>").await?;
    assert!(!request.contains("opensesame"), "{request}");
    browser
        .value(r"edit.click(); draft.headers.value += '\na: b'; draft.text.value = 'edited'; send.click()")
        .await?;
    let response = browser.wait_for("#response", r#""body": "edited""#).await?;
    assert!(response.contains(r#""authorized": true"#), "{response}");
    browser.value("reveal.click()").await?;
    browser.wait_for("#request", "opensesame").await?;
    assert!(
        browser.complaints().is_empty(),
        "{:?}",
        browser.complaints()
    );
    browser
        .value("document.querySelector('#clear').click()")
        .await?;
    browser.wait_for("#empty", "No requests yet").await?;
    assert_eq!(get_json("http")?["requests"], json!([]));
    Ok(())
}

#[test]
fn inspector_reports_sizes_urls_and_ends_of_streams() -> Result {
    let office = Office::with(AGENT, "")?;
    let laptop = &office.laptop;
    fs::write(
        office.shared.dir().join("echo.js"),
        include_str!("inspector.js"),
    )?;
    laptop.sh(ROOT, "chmod a+r /shared/echo.js")?;
    let _original =
        office
            .remote
            .start(ROOT, "nodejs /shared/echo.js original 9000", "listening")?;
    let _session = laptop.start(
        DEV,
        "mesh session start a1/web",
        "inspector: http://127.0.0.1:4040",
    )?;
    let get = |path: &str| laptop.sh(DEV, &format!("curl -fsS {API}/{path}"));
    office.exec(r#"{ curl -fsS web/big web/br 'web/?q="a"'; curl -fsS -X OPTIONS --request-target '*' web; } >/dev/null"#)?;
    let har: Value = serde_json::from_str(&get("har")?)?;
    let entries = &har["log"]["entries"];
    assert_eq!(entries[0]["response"]["content"]["size"], 3 << 20);
    assert_eq!(entries[1]["response"]["content"]["size"], 99);
    assert_eq!(entries[1]["response"]["content"]["text"], "a".repeat(99));
    assert_eq!(entries[2]["request"]["url"], "http://web/?q=%22a%22");
    assert_eq!(entries[3]["request"]["url"], "http://web");
    let echo = office.exec(&get("http/4/curl")?)?;
    assert!(echo.contains(r#""url":"*""#), "{echo}");

    for (path, end, is_error) in [
        ("events", "c.close()", false),
        ("broken", "r.read()", true),
        ("download", "c.close()", true),
    ] {
        laptop.sh(DEV, &format!("curl -fsS -X DELETE {API}/http"))?;
        office.exec(&format!(
            r#"python3 -c "import http.client; c = http.client.HTTPConnection('web')
c.request('GET', '/stream/{path}'); r = c.getresponse(); r.read(9); {end}" || true"#
        ))?;
        laptop.sh(
            DEV,
            &format!(
                r#"ended() {{ curl -fsS {API}/http | grep '"duration":[0-9]'; }}; eventually ended"#
            ),
        )?;
        let list: Value = serde_json::from_str(&get("http")?)?;
        assert_eq!(
            list["requests"][0]["error"].is_string(),
            is_error,
            "{end}: {list}"
        );
    }
    Ok(())
}

/// The screenshots in the docs show this session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspector_shows_the_calls_that_intercepted_requests_cause() -> Result {
    let office = Office::with(AGENT, "")?;
    let (laptop, remote, shared) = (&office.laptop, &office.remote, office.shared.dir());
    fs::write(shared.join("echo.js"), include_str!("inspector.js"))?;
    fs::write(shared.join("shop.js"), include_str!("shop.js"))?;
    laptop.sh(ROOT, "chmod a+r /shared/*.js; mkdir -m 777 /shared/run")?;
    let session = "mesh session exec a1/web --intercept 3000 -- nodejs /shared/shop.js 3000";
    let _programs = [
        remote.start(ROOT, "nodejs /shared/shop.js 9001", "listening")?,
        laptop.start(DEV, session, "listening")?,
        laptop.start(
            DEV,
            "nodejs /shared/echo.js page 0 /shared/run/page",
            "listening",
        )?,
    ];
    let flag = office.exec("printenv MESH_SESSION_FLAG")?;
    for request in [
        "/",
        "/api/cart?currency=EUR",
        r#"/api/checkout --json '{"cart":"c_81f2","coupon":"SUMMER"}'"#,
        r#"/api/checkout --json '{"cart":"c_81f2","coupon":"WINTER"}'"#,
        "/api/cart",
    ] {
        remote.sh(ROOT, &format!("curl -sS -A '' -H Accept: -H 'Host: web.shop' -u ann:secret -H 'X-Mesh-Session: {flag}' 127.0.0.1{request}"))?;
    }
    let (mut browser, _bridge) = open_page(&office, "#6").await?;
    browser.wait_for("#response", r#""order": 10482"#).await?;
    for (kind, rows) in [("in", 5), ("failed", 2), ("out", 5), ("all", 10)] {
        browser
            .value(&format!("kind.value = '{kind}'; kind.onchange()"))
            .await?;
        browser
            .until(&format!("rows.children.length == {rows}"))
            .await?;
    }
    browser.save_pictures("inspector").await
}

#[test]
fn inspector_rejects_other_users_and_sites() -> Result {
    let office = Office::start()?;
    let start = |options: &str, port: u16| {
        office.laptop.start(
            DEV,
            &format!("mesh session start a1/web {options}"),
            &format!("inspector: http://127.0.0.1:{port}"),
        )
    };
    let _sessions = (start("", 4040)?, start("--identity /shared/bob.pem", 4041)?);
    for (user, options, status) in [
        (DEV, "", "200"),
        (OTHER, "", "000"),
        (DEV, "-X DELETE -H 'Origin: http://127.0.0.1:4040'", "204"),
        (DEV, "-X DELETE -H 'Origin: http://127.0.0.1:3000'", "403"),
        (DEV, "-H 'Origin: http://other.example'", "403"),
        (DEV, "-H 'Origin: null'", "403"),
        (DEV, "-H 'Host: other.example:4040'", "403"),
        (DEV, "-H 'Sec-Fetch-Site: same-site'", "403"),
    ] {
        let request =
            format!("curl -so /dev/null -w '%{{http_code}}' {options} {API}/http || true");
        assert_eq!(office.laptop.sh(user, &request)?, status, "{options}");
    }
    office.exec(&format!("eventually curl -f {API}/http"))?;
    Ok(())
}

/// Opens the inspector through the socket of `inspector.js`. The page works while the returned tasks run.
async fn open_page(office: &Office, fragment: &str) -> Result<(Browser, JoinSet<Result>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/{fragment}", listener.local_addr()?);
    let mut tasks = JoinSet::new();
    tasks.spawn(bridge(listener, office.shared.dir().join("run/page")));
    Ok((Browser::open(&url, 1280, 800).await?, tasks))
}

/// Connects the browser to a socket of the laptop, which has a network of its own.
async fn bridge(listener: TcpListener, socket: PathBuf) -> Result {
    let mut connections = JoinSet::new();
    loop {
        let (mut browser, _) = listener.accept().await?;
        let mut laptop = UnixStream::connect(&socket).await?;
        connections
            .spawn(async move { tokio::io::copy_bidirectional(&mut browser, &mut laptop).await });
    }
}
