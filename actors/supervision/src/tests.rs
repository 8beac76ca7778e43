use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

/// Waits until the actor is in this state after this many restarts.
async fn reaches(tree: &Supervisor, name: &str, state: ActorState, restarts: u32) -> ActorStatus {
    for _ in 0..100_000 {
        let found =
            tree.list().into_iter().find(|actor| actor.name == name).expect("it is in the tree");
        if found.state == state && found.restarts == restarts {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("{:?}", tree.list());
}

#[tokio::test(start_paused = true)]
async fn actor_that_panics_or_fails_is_restarted_and_the_tree_says_why() {
    let tree = Supervisor::start("node");
    let cluster = tree.supervisor("cluster");
    let (runs, its_runs) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
    let seen = runs.clone();
    tree.spawn_with_queue(
        "fails",
        || QueueDepth { count: 7, unit: Unit::Bytes },
        move |mut context| {
            let run = seen.fetch_add(1, Ordering::SeqCst);
            async move {
                if run == 1 {
                    return Err("the disk is full".into());
                }
                while context.pause(Duration::from_secs(1)).await {}
                Ok(())
            }
        },
    );
    let seen = its_runs.clone();
    cluster.spawn("other", move |mut context| {
        seen.fetch_add(1, Ordering::SeqCst);
        async move {
            context.wait(std::future::pending::<()>()).await;
            Ok(())
        }
    });
    reaches(&tree, "fails", ActorState::Running, 0).await;
    reaches(&tree, "other", ActorState::Running, 0).await;
    assert!(!tree.panic("nobody"));
    while runs.load(Ordering::SeqCst) == 0 || its_runs.load(Ordering::SeqCst) == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(tree.panic("fails") && tree.panic("other"));
    let failed = reaches(&tree, "fails", ActorState::Running, 2).await;
    assert_eq!(
        (failed.parent.as_str(), failed.failure.as_deref()),
        ("node", Some("the disk is full"))
    );
    assert_eq!(failed.waiting, Some(QueueDepth { count: 7, unit: Unit::Bytes }));
    let other = reaches(&tree, "other", ActorState::Running, 1).await;
    assert!(
        other.parent == "cluster"
            && other.failure.is_some_and(|why| why.contains("other panics on request"))
    );
    tree.end().await;
    assert!(tree.list().iter().all(|actor| actor.state == ActorState::Ended), "{:?}", tree.list());
    assert_eq!((runs.load(Ordering::SeqCst), its_runs.load(Ordering::SeqCst)), (3, 2));
}

#[tokio::test(start_paused = true)]
async fn restart_delay_grows_and_a_permanent_failure_is_final() {
    let tree = Supervisor::start("node");
    let began = Arc::new(Mutex::new(Vec::new()));
    let seen = began.clone();
    tree.spawn("fails", move |_| {
        let mut began = seen.lock();
        began.push(Instant::now());
        let is_last = began.len() == 13;
        async move {
            if is_last {
                Err(PermanentFailure("no use".to_owned()).into())
            } else {
                Err("again".into())
            }
        }
    });
    let failed = reaches(&tree, "fails", ActorState::Failed, 12).await;
    assert_eq!(failed.failure.as_deref(), Some("no use"));
    let pauses: Vec<u128> =
        began.lock().windows(2).map(|pair| (pair[1] - pair[0]).as_millis()).collect();
    assert!(
        pauses[0] < 25
            && (38..45).contains(&pauses[1])
            && pauses[11] >= 10_000
            && pauses[11] < 10_010,
        "{pauses:?}"
    );
    tree.end().await;
}

#[tokio::test]
async fn stopping_an_actor_that_is_being_restarted_waits_for_that_run() {
    let begin: RunFactory = Arc::new(|_: Context| -> RunFuture { Box::pin(async { Ok(()) }) });
    let child = Child::new("any", None, begin);
    assert!(child.record_failure(&"why".into()).is_some());
    assert!(child.claim_next_run().is_some(), "its supervisor begins it");
    let mut ended = Box::pin(child.end());
    assert!(futures::poll!(&mut ended).is_pending());
    child.mark_finished(ActorState::Ended, None);
    ended.await;
    assert!(child.claim_next_run().is_none());
}

#[tokio::test(start_paused = true)]
async fn repeated_failures_are_reported_until_a_run_lasts() {
    let tree = Supervisor::start("node");
    let runs = Arc::new(AtomicU32::new(0));
    tree.spawn("fails", move |mut context| {
        let run = runs.fetch_add(1, Ordering::SeqCst);
        async move {
            if run < 3 {
                return Err("no room".into());
            }
            while context.pause(Duration::from_secs(1)).await {}
            Ok(())
        }
    });
    let running = reaches(&tree, "fails", ActorState::Running, 3).await;
    assert!(
        running
            .trouble()
            .is_some_and(|told| told.contains("3 times in a row") && told.contains("no room"))
    );
    tokio::time::sleep(HEALTHY_AFTER).await;
    assert_eq!(reaches(&tree, "fails", ActorState::Running, 3).await.trouble(), None);
    tree.end().await;
}

#[tokio::test(start_paused = true)]
async fn end_waits_for_running_work_and_not_for_a_restart_delay() {
    let tree = Supervisor::start("node");
    let finished = Arc::new(Mutex::new(Vec::new()));
    for name in ["first", "second"] {
        let finished = finished.clone();
        tree.spawn(name, move |mut context| {
            let finished = finished.clone();
            async move {
                context.wait(std::future::pending::<()>()).await;
                tokio::time::sleep(Duration::from_secs(3)).await;
                finished.lock().push(name);
                Ok(())
            }
        });
    }
    tree.spawn("pauses", |_| async { Err("at once".into()) });
    reaches(&tree, "pauses", ActorState::Restarting, 10).await;
    let before = Instant::now();
    tree.end().await;
    assert_eq!(*finished.lock(), ["second", "first"], "the last one started stops first");
    assert!(before.elapsed() < Duration::from_millis(6_100), "{:?}", before.elapsed());
    tree.spawn("late", |_| async { Ok(()) });
    reaches(&tree, "late", ActorState::Ended, 0).await;
}

#[tokio::test(start_paused = true)]
async fn actors_of_a_dead_supervisor_are_reported_and_do_not_hold_up_the_end() {
    /// An error that makes whoever prints it panic.
    #[derive(Debug, thiserror::Error)]
    #[error("{}", _0[1])]
    struct Unprintable(Vec<u8>);

    let tree = Supervisor::start("node");
    tree.supervisor("below").spawn("bystander", |_| std::future::pending::<()>());
    tree.spawn("culprit", |mut context| async move {
        context.pause(Duration::from_secs(1)).await;
        Err(Unprintable(Vec::new()).into())
    });
    for name in ["culprit", "bystander"] {
        let trouble = reaches(&tree, name, ActorState::Failed, 0).await.trouble().unwrap();
        assert!(trouble.ends_with("its supervisor has died"), "{trouble}");
    }
    tree.end().await;
}
