//! Changes that were answered ahead and reach the cluster late.

use super::*;

/// A mount that was away when others were let in by a new leader: what it had answered is not lost, and does not touch what they made.
#[test]
#[ignore = "needs root and FUSE"]
fn what_was_answered_reaches_a_new_leader_that_has_let_others_in() {
    let mut cluster = volume("late", 3);
    let (a, b) = (
        cluster.mount_deferred("late"),
        cluster.mount_deferred("late"),
    );
    let top = a.join("d");
    fs::create_dir(&top).unwrap();
    fs::write(top.join("before"), "x").unwrap();
    sync_directory(&top);
    let leader = cluster.leader();
    cluster.kill_node(leader);
    // Within its lease the mount goes on; whether it does is its own affair.
    let answered = fs::create_dir(top.join("ahead"));
    a.process.signal(Signal::SIGSTOP);
    // Another one is let in without it.
    let seen = names(&b.join("d"));
    fs::create_dir(b.join("d/others")).unwrap();
    a.process.signal(Signal::SIGCONT);
    File::open(&top).unwrap().sync_all().unwrap();
    let mut expected = vec!["before".to_owned(), "others".to_owned()];
    if answered.is_ok() {
        expected.insert(0, "ahead".to_owned());
    }
    println!("answered: {answered:?}, seen by others meanwhile: {seen:?}");
    wait_for("the same names everywhere", Duration::from_secs(30), || {
        (names(&b.join("d")) == expected && names(&top) == expected).then_some(())
    });
}

/// A removal that comes late does not take away what others have written to the same file since.
#[test]
#[ignore = "needs root and FUSE"]
fn what_was_removed_ahead_and_comes_late_leaves_what_others_have_written_since() {
    let mut cluster = volume("since", 3);
    let (a, b) = (
        cluster.mount_deferred("since"),
        cluster.mount_deferred("since"),
    );
    let top = a.join("d");
    fs::create_dir(&top).unwrap();
    fs::write(top.join("file"), "of a").unwrap();
    File::open(top.join("file")).unwrap().sync_all().unwrap();
    File::create(top.join("other")).unwrap();
    sync_directory(&top);
    let leader = cluster.leader();
    cluster.kill_node(leader);
    let answered = fs::remove_file(top.join("file"));
    // Waits for the cluster, and so for the removal.
    let (other, behind) = (top.join("other"), top.join("behind"));
    let linked = std::thread::spawn(move || fs::hard_link(other, behind));
    a.process.signal(Signal::SIGSTOP);
    // The same inode, unless the removal came first after all.
    let mut file = File::create(b.join("d/file")).unwrap();
    file.write_all(b"of b").unwrap();
    file.sync_all().unwrap();
    a.process.signal(Signal::SIGCONT);
    let synced = File::open(&top).and_then(|top| top.sync_all());
    let linked = linked.join().unwrap();
    println!("answered: {answered:?}, synced: {synced:?}, linked: {linked:?}");
    linked.expect("the link does not depend on the removal");
    wait_for("the same file everywhere", Duration::from_secs(30), || {
        (fs::read(top.join("file")).ok()? == b"of b").then_some(())
    });
    assert_eq!(fs::read(b.join("d/file")).unwrap(), b"of b");
}

/// Others have only looked: nothing speaks against what a mount has answered before it stood still.
#[test]
#[ignore = "needs root and FUSE"]
fn what_was_removed_ahead_and_comes_late_takes_effect_where_others_have_only_looked() {
    let mut cluster = volume("looked", 3);
    let (a, b) = (
        cluster.mount_deferred("looked"),
        cluster.mount_deferred("looked"),
    );
    let top = a.join("d");
    fs::create_dir(&top).unwrap();
    for name in ["removed", "replaced", "moved"] {
        File::create(top.join(name)).unwrap();
    }
    sync_directory(&top);
    // The mount notices no end of its stream, and goes on for a lease.
    let leader = cluster.leader();
    cluster.nodes[leader].process.as_ref().unwrap().freeze();
    fs::remove_file(top.join("removed")).unwrap();
    fs::rename(top.join("moved"), top.join("replaced")).unwrap();
    a.process.signal(Signal::SIGSTOP);
    cluster.kill_node(leader);
    println!("seen by others meanwhile: {:?}", names(&b.join("d")));
    a.process.signal(Signal::SIGCONT);
    sync_directory(&top);
    assert_eq!(names(&b.join("d")), ["replaced"]);
}

/// One batch is on its way when the mount falls silent, and takes effect unheard; the others have not left.
#[test]
#[ignore = "needs root and FUSE"]
fn what_was_answered_takes_effect_once_although_its_session_has_ended() {
    const MADE: usize = 150;
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "3s"]);
    cluster.format_file("ended", &["--trash-days", "0"]);
    let (a, b) = (
        cluster.mount_deferred("ended"),
        cluster.mount_deferred("ended"),
    );
    let node = cluster.nodes[0].process.as_ref().unwrap();
    let mut attempt = 0;
    // A mount defers only for a second after the last response, which a stall may use up.
    let name = wait_for("deferred operations", Duration::from_secs(180), || {
        attempt += 1;
        let name = format!("d{attempt}");
        let top = a.join(&name);
        fs::create_dir_all(top.join("first")).unwrap();
        sync_directory(&top);
        node.freeze();
        let (done, finished) = std::sync::mpsc::channel();
        let program = std::thread::spawn(move || {
            for number in 0..MADE {
                fs::create_dir(top.join(number.to_string())).unwrap();
            }
            done.send(()).unwrap();
        });
        if finished.recv_timeout(Duration::from_secs(1)).is_ok() {
            return Some(name);
        }
        node.signal(Signal::SIGCONT);
        program.join().unwrap();
        None
    });
    a.process.freeze();
    node.signal(Signal::SIGCONT);
    // Waits until the silent mount's session is over.
    assert!(names(&b.join(&name)).len() < MADE);
    a.process.signal(Signal::SIGCONT);
    sync_directory(&a.join(&name));
    assert_eq!(names(&b.join(&name)).len(), 1 + MADE);
}
