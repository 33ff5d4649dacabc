//! A wait that times out fails its test. Most other tests rely on that.

use drover_test_support::wait::Wait;

const NO_TIME: Wait = Wait::USUAL.at_most_s(0);

#[test]
#[should_panic(expected = "timed out: 7")]
fn a_condition_that_never_holds_fails_with_its_last_error() {
    NO_TIME.until(|| Err::<(), _>(7));
}

#[tokio::test]
#[should_panic(expected = "it never happened")]
async fn an_asynchronous_condition_that_never_holds_fails() {
    NO_TIME.eventually(async || false).await;
}

#[tokio::test]
#[should_panic(expected = "timed out at tests/repository/waits.rs")]
async fn a_future_that_hangs_fails_and_names_its_caller() {
    NO_TIME.soon(std::future::pending::<()>()).await;
}
