use super::*;
use crate::raft::log::codec::log_id;

const NOW: Duration = Duration::ZERO;

fn status(term: u64, last: u64, committed: u64) -> VoterStatus {
    VoterStatus {
        term,
        voted_for: Some(1),
        last: Some(log_id(3, last)),
        committed: Some(log_id(3, committed)),
        is_confirmed: false,
    }
}

fn reports(statuses: &[(u64, VoterStatus)], missing: usize) -> VoterReports {
    VoterReports { statuses: statuses.iter().copied().collect(), missing }
}

#[test]
fn replica_without_a_committed_entry_starts_no_election_but_votes_for_one_that_has_it() {
    let (old, whole) = (status(3, 7, 7), status(3, 9, 8));
    for waited in [NOW, 10 * ELECTION_WAIT_MAX] {
        assert_eq!(
            reports(&[(2, whole)], 0).may_campaign(&old, waited),
            Err(ElectionRefusal::MissingCommittedEntry)
        );
        assert_eq!(reports(&[(3, old)], 0).may_campaign(&whole, waited), Ok(3));
        // The third voter is asked as well, although it is not a candidate.
        assert_eq!(
            reports(&[(2, whole)], 0).may_vote(&Vote::new(4, 3), old.last, waited),
            Err(ElectionRefusal::MissingCommittedEntry)
        );
    }
    assert_eq!(
        reports(&[], 1).may_vote(&Vote::new(4, 2), whole.last, NOW),
        Ok(()),
        "two of three do not wait for the third"
    );
}

#[test]
fn after_a_restart_of_all_the_longest_log_goes_first_for_a_while() {
    let (behind, ahead) = (status(3, 8, 7), status(3, 9, 7));
    assert_eq!(
        reports(&[(2, ahead)], 0).may_campaign(&behind, NOW),
        Err(ElectionRefusal::ShorterLog)
    );
    assert_eq!(
        reports(&[(2, ahead)], 0).may_vote(&Vote::new(4, 3), behind.last, NOW),
        Err(ElectionRefusal::ShorterLog)
    );
    // The replica with the longer log may have another reason not to start an election.
    assert_eq!(reports(&[(2, ahead)], 0).may_campaign(&behind, ELECTION_WAIT_MAX), Ok(3));
    assert_eq!(
        reports(&[(2, ahead)], 0).may_vote(&Vote::new(4, 3), behind.last, ELECTION_WAIT_MAX),
        Ok(())
    );
}

#[test]
fn only_the_first_election_after_a_restart_of_all_waits_for_unreachable_voters() {
    let same = status(3, 9, 9);
    assert_eq!(
        reports(&[(2, same)], 1).may_campaign(&same, NOW),
        Err(ElectionRefusal::VotersMissing)
    );
    assert_eq!(reports(&[(2, same)], 1).may_campaign(&same, ELECTION_WAIT_MAX), Ok(3));
    assert_eq!(reports(&[(2, same), (3, same)], 0).may_campaign(&same, NOW), Ok(3));
    let ran_on = VoterStatus { is_confirmed: true, ..same };
    assert_eq!(
        reports(&[(2, ran_on)], 1).may_campaign(&same, NOW),
        Ok(3),
        "the group lost one leader, not all of its voters"
    );
}

#[test]
fn replica_that_may_have_forgotten_a_vote_only_votes_in_a_new_term() {
    let (mine, its) = (status(3, 9, 9), status(5, 9, 9));
    assert_eq!(reports(&[(2, its)], 0).may_campaign(&mine, NOW), Ok(5));
    let votes = |term, candidate| {
        reports(&[(2, its)], 0).may_vote(&Vote::new(term, candidate), mine.last, NOW)
    };
    assert_eq!(votes(4, 3), Err(ElectionRefusal::StaleTerm));
    assert_eq!(votes(5, 3), Err(ElectionRefusal::StaleTerm), "the other has voted for another");
    assert_eq!(votes(5, 1), Ok(()), "for the same one");
    assert_eq!(votes(6, 3), Ok(()));
}
