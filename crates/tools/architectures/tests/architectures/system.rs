//! Runs a broker, and each role of an example in its own process.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command},
    time::{Duration, Instant},
};

use quipu_client::{Client, TransactionState};
use quipu_tests::{Broker, Launch, built, scratch};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::sleep;

pub(crate) const EXAMPLES: [&str; 4] = ["orders", "notifications", "pipeline", "saga"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) fn example(name: &str) -> PathBuf {
    built(&format!("examples/{name}")).unwrap()
}

pub(crate) struct System {
    example: PathBuf,
    source: &'static str,
    roles: BTreeMap<&'static str, Child>,
    /// The bytes of each role's output that earlier waits have read.
    seen: BTreeMap<&'static str, usize>,
    broker: Broker,
    dir: TempDir,
}

impl System {
    /// Starts all roles. The source produces input until [`System::finish`], so no role runs out of
    /// work before the test kills it.
    pub(crate) fn start(name: &str, services: &[&'static str], source: &'static str) -> Self {
        let (example, dir) = (example(name), scratch().unwrap());
        let mut system = Self {
            example,
            source,
            roles: BTreeMap::new(),
            seen: BTreeMap::new(),
            broker: Launch::dev(&dir.path().join("node")).start().unwrap(),
            dir,
        };
        for role in services.iter().chain([&source]) {
            system.spawn(role);
        }
        system
    }

    /// Waits until a role prints `text`. Ignores output from before its last start or wait.
    pub(crate) async fn wait_for(&mut self, role: &'static str, text: &str) {
        let started = Instant::now();
        while !self.output(role)[self.seen[role]..].contains(text) {
            self.supervise(started, &format!("{role} to print {text:?}"));
            sleep(POLL_INTERVAL).await;
        }
        self.seen.insert(role, self.output(role).len());
    }

    /// Kills a role with SIGKILL, and starts it again.
    pub(crate) fn crash(&mut self, role: &'static str) {
        self.signal(role, Signal::KILL);
        self.roles.get_mut(role).unwrap().wait().unwrap();
        self.spawn(role);
    }

    /// Kills a role when it prints `text` the next time. A provider prints an effect before it
    /// responds, so the message is normally still unfinished then.
    pub(crate) async fn crash_after(&mut self, role: &'static str, text: &str) {
        self.seen.insert(role, self.output(role).len());
        self.wait_for(role, text).await;
        self.crash(role);
    }

    /// Kills a state machine while its transaction is open.
    pub(crate) async fn crash_in_transaction(&mut self, role: &'static str) {
        let client = Client::connect(self.broker.grpc()).await.unwrap();
        let is_open = async || {
            let transaction = client.transactions().describe(role).await.unwrap();
            transaction.state == TransactionState::Ongoing
        };
        let started = Instant::now();
        loop {
            self.signal(role, Signal::STOP);
            // The second look allows for a commit that was already in flight.
            if is_open().await && is_open().await {
                return self.crash(role);
            }
            self.signal(role, Signal::CONT);
            self.supervise(started, &format!("a transaction of {role}"));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills the broker with SIGKILL, and starts it again on the same address.
    pub(crate) fn crash_broker(&mut self) {
        self.broker.signal("KILL").unwrap();
        self.broker.wait().unwrap();
        let launch = Launch::server(&self.dir.path().join("node"), 1, self.broker.grpc());
        self.broker = launch.start().unwrap();
    }

    /// Stops the input, and requires that the check passes for all of it. Returns the report.
    pub(crate) async fn finish(mut self) -> String {
        self.signal(self.source, Signal::INT);
        let sent = self.wait_for_exit(self.source).await;
        self.spawn("check");
        let report = self.wait_for_exit("check").await;
        let number = |line: Option<&str>| -> u64 {
            let mut words = line.unwrap().split([' ', ':']);
            words.find_map(|word| word.parse().ok()).unwrap()
        };
        let acknowledged = number(sent.lines().last());
        assert_eq!(number(report.lines().next()), acknowledged, "{report}");
        report
    }

    async fn wait_for_exit(&mut self, role: &'static str) -> String {
        let started = Instant::now();
        while self
            .roles
            .get_mut(role)
            .unwrap()
            .try_wait()
            .unwrap()
            .is_none()
        {
            assert!(started.elapsed() < WAIT_TIMEOUT, "{role} does not exit");
            sleep(POLL_INTERVAL).await;
        }
        let status = self.roles.remove(role).unwrap().wait().unwrap();
        assert!(status.success(), "{role} failed:\n{}", self.output(role));
        self.supervise(Instant::now(), role);
        self.output(role)
    }

    /// Fails if a role has exited by itself, or if the wait takes too long.
    fn supervise(&mut self, started: Instant, awaited: &str) {
        assert!(started.elapsed() < WAIT_TIMEOUT, "waited for {awaited}");
        for (role, process) in &mut self.roles {
            assert_eq!(process.try_wait().unwrap(), None, "{role} has exited");
        }
    }

    fn spawn(&mut self, role: &'static str) {
        let mut options = File::options();
        let log = options.create(true).append(true).open(self.log(role));
        let log = log.unwrap();
        self.seen.insert(role, self.output(role).len());
        let process = Command::new(&self.example)
            .arg(role)
            .env("QUIPU_BROKER", self.broker.grpc())
            .env("EXAMPLE_DIR", self.dir.path())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        self.roles.insert(role, process.unwrap());
    }

    fn signal(&self, role: &str, signal: Signal) {
        kill_process(Pid::from_child(&self.roles[role]), signal).unwrap();
    }

    fn log(&self, role: &str) -> PathBuf {
        self.dir.path().join(role).with_extension("log")
    }

    fn output(&self, role: &str) -> String {
        fs::read_to_string(self.log(role)).unwrap()
    }
}

impl Drop for System {
    fn drop(&mut self) {
        for process in self.roles.values_mut() {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
        // The test harness shows this only if the test fails.
        for role in self.seen.keys() {
            print!("{}", self.output(role));
        }
        print!("{}", self.broker.log().unwrap_or_default());
    }
}
