//! The supervision tree on top of `ractor`: each run of an actor is a `ractor` actor, linked to a
//! supervisor that is told how it ended.

use std::sync::Arc;

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::time::Instant;

use super::{ActorState, Child, Children, Context, RunFactory};

pub(super) enum Message {
    Start(Arc<Child>),
}

/// Not serialisable: it never leaves the process.
impl ractor::Message for Message {}

/// The supervisor. It runs none of the node's code, so that code cannot make it fail.
pub(super) struct SupervisorActor;

/// The actors of a running supervisor. If that dies all the same, they die with it, and nobody is
/// left to record that. The tree would then show them as healthy for ever.
pub(super) struct Supervised(Arc<Children>);

impl Drop for Supervised {
    fn drop(&mut self) {
        let children = self.0.actors.lock().clone();
        for child in children.iter().filter(|child| !child.has_ended() && !*child.end.borrow()) {
            child.mark_finished(ActorState::Failed, Some("its supervisor has died".to_owned()));
        }
    }
}

impl Actor for SupervisorActor {
    type Msg = Message;
    type State = Supervised;
    type Arguments = Arc<Children>;

    async fn pre_start(
        &self,
        _: ActorRef<Message>,
        children: Arc<Children>,
    ) -> Result<Supervised, ActorProcessingErr> {
        Ok(Supervised(children))
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        Message::Start(child): Message,
        _: &mut Supervised,
    ) -> Result<(), ActorProcessingErr> {
        let Some(new_run) = child.claim_next_run() else { return Ok(()) };
        let run = (child.clone(), new_run, child.context());
        if let Err(error) = myself.get_cell().spawn_linked(None, RunActor, run).await {
            // Only fails while the runtime shuts down.
            child.mark_finished(ActorState::Ended, Some(error.to_string()));
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Message>,
        event: SupervisionEvent,
        Supervised(children): &mut Supervised,
    ) -> Result<(), ActorProcessingErr> {
        let of = |run: &ActorCell| {
            let actors = children.actors.lock();
            actors
                .iter()
                .find(|child| {
                    child
                        .lifecycle
                        .borrow()
                        .run
                        .as_ref()
                        .is_some_and(|its| its.get_id() == run.get_id())
                })
                .cloned()
        };
        match event {
            SupervisionEvent::ActorFailed(run, why) => {
                if let Some(child) = of(&run)
                    && let Some(pause) = child.record_failure(&why)
                {
                    myself.send_after(pause, move || Message::Start(child));
                }
            }
            SupervisionEvent::ActorTerminated(run, ..) => {
                if let Some(child) = of(&run) {
                    child.mark_finished(ActorState::Ended, None);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// One run of an actor. It receives no messages; its work is a future that is started with it.
struct RunActor;

/// Message type of actors that receive none.
enum NoMessage {}

impl ractor::Message for NoMessage {}

impl Actor for RunActor {
    type Msg = NoMessage;
    type State = Option<(RunFactory, Context)>;
    type Arguments = (Arc<Child>, RunFactory, Context);

    async fn pre_start(
        &self,
        myself: ActorRef<NoMessage>,
        (child, new_run, context): Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        child.lifecycle.send_modify(|lifecycle| {
            (lifecycle.state, lifecycle.run, lifecycle.began) =
                (ActorState::Running, Some(myself.get_cell()), Instant::now())
        });
        Ok(Some((new_run, context)))
    }

    async fn post_start(
        &self,
        myself: ActorRef<NoMessage>,
        run: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if let Some((new_run, context)) = run.take() {
            new_run(context).await?;
        }
        myself.stop(None);
        Ok(())
    }
}
