//! The archives of `.ci/release`, in a root directory without libraries, `/proc` or `/dev`, as a user other than root.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use redrive_kafka::{Kafka, Process, free_port, output};
use redrive_tests::corpus::fixtures;
use serde_json::Value;

use super::Live;
use crate::cluster::session::SECRET;
use crate::common::{Run, finish, send_signal, wait_for, write_file};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const USER_ID: u32 = 65_534;

#[test]
#[ignore = "needs the release archives and Java; run by .ci/deep release"]
fn static_programs_need_nothing_but_the_kernel() {
    let archives =
        PathBuf::from(env::var_os("REDRIVE_ARCHIVES").expect("REDRIVE_ARCHIVES names the archives"));
    let checked = output(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(&archives));
    let checked = checked.unwrap();
    let mut architectures = vec!["x86_64", "aarch64"];
    architectures.retain(|architecture| checked.contains(&format!("{architecture}-linux.tar.gz: OK")));
    assert!(architectures.contains(&env::consts::ARCH), "{checked}");

    let mut live = Live::start(Kafka::for_test());
    live.fill();
    live.log_in("SCRAM-SHA-512", "admin", SECRET, "ca.PKCS12");
    let expected = live.session.run("profile @ --runs 0 --format json").expect(0).json();
    assert!(expected["ids"].as_u64().unwrap() > 29_000);

    for architecture in architectures {
        let root = Root::unpack(&archives, architecture, &live.session.path(architecture));
        assert_eq!(root.redrive("--version").text(), format!("redrive {VERSION}\n"));
        root.redrive("replay txn-state-50").prints("loaded 50 of 50 partitions");
        let logs = root.dir.join("txn-state-50");
        let list = live.session.run(&format!("list {} --format ndjson", logs.display())).expect(0).lines();
        assert_eq!(list.len(), 5000);
        assert!(root.redrive("list txn-state-50 --format ndjson").lines() == list);

        let profile = root.profile(&live);
        assert_eq!((&profile["ids"], &profile["records"]), (&expected["ids"], &expected["records"]));
        assert_eq!(root.ids_served(), ["billing", "shipping"]);
    }
}

/// A directory with the programs of one archive, which they run in as their root directory.
struct Root {
    dir: PathBuf,
    /// The file name of qemu, for another machine's programs.
    emulator: Option<String>,
}

impl Root {
    fn unpack(archives: &Path, architecture: &str, parent: &Path) -> Self {
        let name = format!("redrive-{VERSION}-{architecture}-linux");
        let contents = parent.join(&name);
        let dir = parent.join("root");
        fs::create_dir_all(dir.join("tmp")).unwrap();
        let archive = archives.join(format!("{name}.tar.gz"));
        output(Command::new("tar").arg("-xf").arg(archive).current_dir(parent)).unwrap();

        for (file, text) in [
            ("man/man1/redrive-profile.1", "bootstrap"),
            ("completions/redrive.bash", "find-hanging"),
            ("LICENSE", "Apache License"),
            ("licenses/glibc/LGPL-2.1", "GNU LESSER"),
        ] {
            assert!(fs::read_to_string(contents.join(file)).unwrap().contains(text), "{file}");
        }
        assert!(fs::metadata(contents.join("redrive")).unwrap().len() <= 20_000_000);

        let emulator = (architecture != env::consts::ARCH).then(|| format!("qemu-{architecture}-static"));
        let root = Self { dir, emulator };
        root.copy(&contents.join("redrive"));
        root.copy(&contents.join("redrive-server"));
        if let Some(emulator) = &root.emulator {
            root.copy(&Path::new("/usr/bin").join(emulator));
        }
        root.copy(&fixtures().join("txn-state-50"));
        root.copy(&fixtures().join("released-56e8cf9/server-clean"));
        if geteuid().is_root() {
            let owner = format!("{USER_ID}:{USER_ID}");
            output(Command::new("chown").args(["-R", &owner, "tmp", "server-clean"]).current_dir(&root.dir))
                .unwrap();
        }
        root
    }

    fn copy(&self, path: &Path) {
        output(Command::new("cp").arg("-r").arg(path).arg(&self.dir)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("/usr/bin/unshare");
        // Only root can change the root directory without a user namespace.
        match geteuid().is_root() {
            true => command.args([format!("--setuid={USER_ID}"), format!("--setgid={USER_ID}")]),
            false => command.arg("--map-current-user"),
        };
        command.arg("--root").arg(&self.dir).args(self.emulator.iter().map(|name| format!("/{name}")));
        command.args(line.split(' ')).env_clear();
        command
    }

    fn redrive(&self, line: &str) -> Run {
        finish(&mut self.command(&format!("/redrive {line}"))).expect(0)
    }

    /// Connects by host name, in a container whose `nsswitch.conf` names a module.
    fn profile(&self, live: &Live) -> Value {
        fs::create_dir(self.dir.join("etc")).unwrap();
        write_file(self.dir.join("etc/hosts"), "127.0.0.1 localhost\n");
        write_file(self.dir.join("etc/nsswitch.conf"), "hosts: myhostname\n");
        self.copy(&live.session.path("client.properties"));
        self.copy(&live.session.path("ca.PKCS12"));
        let cluster =
            format!("--bootstrap-server localhost:{} --command-config client.properties", live.secure_port);
        let profile = self.redrive(&format!("profile {cluster} --out tmp/report --format json")).json();
        assert!(fs::read_to_string(self.dir.join("tmp/report/report.html")).unwrap().contains("<svg"));
        profile
    }

    /// Starts the server and lists its transactional ids.
    fn ids_served(&self) -> Vec<Value> {
        let address = format!("127.0.0.1:{}", free_port().unwrap());
        let log = self.dir.join("server.out");
        let mut server = self.command(&format!("/redrive-server --log-dir server-clean --listen {address}"));
        let mut server = Process(server.stdout(File::create(&log).unwrap()).spawn().unwrap());
        wait_for("the server", || fs::read_to_string(&log).unwrap().contains("listening"));

        let rows = self.redrive(&format!("list --bootstrap-server {address} --format ndjson")).lines();
        send_signal(&server.0, Signal::SIGTERM);
        wait_for("the exit", || server.0.try_wait().unwrap().is_some());
        assert!(server.0.wait().unwrap().success());
        rows.iter().map(|row| row["transactionalId"].clone()).collect()
    }
}
