//! Headless Chromium, driven over its DevTools protocol.

use drover_test_support::wait::{Wait, soon};
use futures_util::{SinkExt as _, StreamExt as _};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

/// Chromium's processes, which are killed when this is dropped.
struct Processes(Child);

impl Drop for Processes {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

/// A browser with one tab.
pub(crate) struct Browser {
    _processes: Processes,
    folder: TempDir,
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    session: Value,
    calls: u64,
    /// Uncaught exceptions, and violations of the page's security policy.
    pub(crate) faults: Vec<Value>,
}

impl Browser {
    /// `None` if Chromium is not installed.
    pub(crate) async fn open(url: &str) -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        let started = Command::new("chromium")
            .args(
                "--headless --disable-gpu --no-first-run --no-proxy-server --remote-debugging-port=0"
                    .split(' '),
            )
            .args([
                "--disable-background-networking",
                "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            ])
            .args([
                "--disable-dev-shm-usage",
                "--password-store=basic",
                "--window-size=1400,1000",
            ])
            .args(geteuid().is_root().then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", folder.path().display()))
            .arg("about:blank")
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn();
        let mut processes = Processes(started.ok()?);
        let mut lines = BufReader::new(processes.0.stderr.take().unwrap())
            .lines()
            .map_while(Result::ok);
        let address = lines.find_map(|line| Some(line.split_once("DevTools listening on ")?.1.to_owned()));
        std::thread::spawn(move || lines.for_each(drop));
        let (socket, _) = tokio_tungstenite::connect_async(address.expect("Chromium starts"))
            .await
            .unwrap();
        let downloads = json!({ "behavior": "allow", "downloadPath": folder.path().join("downloads") });
        let mut browser = Self {
            _processes: processes,
            folder,
            socket,
            session: Value::Null,
            calls: 0,
            faults: Vec::new(),
        };
        browser.call("Browser.setDownloadBehavior", downloads).await;
        let tab = browser
            .call("Target.createTarget", json!({ "url": "about:blank" }))
            .await;
        let tab = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = browser.call("Target.attachToTarget", tab).await["sessionId"].take();
        browser.call("Runtime.enable", json!({})).await;
        browser.call("Log.enable", json!({})).await;
        // The tab then counts as visible, whatever the window does.
        browser
            .call("Emulation.setFocusEmulationEnabled", json!({ "enabled": true }))
            .await;
        browser.call("Page.navigate", json!({ "url": url })).await;
        Some(browser)
    }

    /// The result of a command; null if it fails, as it may while a page loads.
    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut command = json!({ "id": self.calls, "method": method, "params": params });
        if !self.session.is_null() {
            command["sessionId"] = self.session.clone();
        }
        self.socket.send(command.to_string().into()).await.unwrap();
        loop {
            let message = soon(self.socket.next()).await;
            let mut message: Value = message.unwrap().unwrap().to_text().unwrap().parse().unwrap();
            if message["id"] == self.calls {
                return message["result"].take();
            }
            if message["method"] == "Runtime.exceptionThrown"
                || message["params"]["entry"]["source"] == "security"
            {
                self.faults.push(message);
            }
        }
    }

    /// Waits until a script's value is truthy, and returns it. `$` is the first element of a selector, and `all` the texts of
    /// all of them.
    pub(crate) async fn until(&mut self, script: &str) -> Value {
        let expression = format!(
            "{{ const $ = s => document.querySelector(s), all = s => [...document.querySelectorAll(s)].map(e => e.textContent); \
             ({script}) || null }}"
        );
        let evaluate = |expression: &str| json!({ "expression": expression, "returnByValue": true });
        let value = async || {
            let mut result = self.call("Runtime.evaluate", evaluate(&expression)).await;
            if !result["result"]["value"].is_null() {
                return Ok(result["result"]["value"].take());
            }
            let page = self
                .call("Runtime.evaluate", evaluate("document.body.innerText"))
                .await;
            Err(format!(
                "never true: {script}; {result}; {:?}; {page}",
                self.faults
            ))
        };
        Wait::USUAL.every_ms(50).eventually(value).await
    }

    /// Runs `action` on the element `e`, once it is visible and enabled.
    async fn act(&mut self, selector: &str, action: &str) {
        let script = format!(
            "(e => e.checkVisibility() && !e.disabled && ({action}, true))($({}))",
            json!(selector)
        );
        self.until(&script).await;
    }

    pub(crate) async fn click(&mut self, selector: &str) {
        self.act(selector, "e.click()").await;
    }

    pub(crate) async fn fill(&mut self, selector: &str, text: &str) {
        let action = format!(
            "e.value = {}, e.dispatchEvent(new Event('input', {{ bubbles: true }}))",
            json!(text)
        );
        self.act(selector, &action).await;
    }

    /// Waits until an element has exactly this text.
    pub(crate) async fn sees(&mut self, selector: &str, text: &str) {
        self.until(&format!("all({}).includes({})", json!(selector), json!(text)))
            .await;
    }

    /// Moves the pointer onto an element, and leaves it there.
    pub(crate) async fn point_at(&mut self, selector: &str) {
        let element = format!("$({})", json!(selector));
        let scrolled = format!("{element}.scrollIntoView({{ block: 'center' }})");
        let area = self
            .until(&format!("{scrolled}, {element}.getBoundingClientRect().toJSON()"))
            .await;
        let middle =
            |start: &str, end: &str| (area[start].as_f64().unwrap() + area[end].as_f64().unwrap()) / 2.0;
        let event =
            json!({ "type": "mouseMoved", "x": middle("left", "right"), "y": middle("top", "bottom") });
        self.call("Input.dispatchMouseEvent", event).await;
        self.until(&format!("{element}.matches(':hover')")).await;
    }

    /// Gives the page a width, in CSS pixels.
    pub(crate) async fn resize(&mut self, width: u32) {
        let metrics = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", metrics).await;
    }

    /// Where downloads are saved.
    pub(crate) fn downloads(&self) -> PathBuf {
        self.folder.path().join("downloads")
    }
}
