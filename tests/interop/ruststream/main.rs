//! A RustStream service that prints one JSON line per event.
//!
//!     peer URL QUEUE retry|retry-after MAX_ATTEMPTS   fail every message; dead letters go to QUEUE.dead
//!     peer URL QUEUE consume|read COUNT CREDIT        acknowledge COUNT messages and report the time taken

use std::error::Error;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use cpu_time::ProcessTime;
use ruststream_amqp::prelude::*;
use tokio::sync::Notify;

static ARGS: LazyLock<Vec<String>> = LazyLock::new(|| std::env::args().skip(1).collect());
static REMAINING: AtomicU32 = AtomicU32::new(0);
static START: OnceLock<(ProcessTime, Instant)> = OnceLock::new();
static DONE: Notify = Notify::const_new();

#[derive(Deserialized)]
struct Body<'a>(&'a [u8]);

#[subscriber(AmqpAddress::queue(&ARGS[1]))]
async fn fail(body: &Body<'_>) -> HandlerOutcome {
    println!(r#"{{"n": {}}}"#, String::from_utf8_lossy(body.0));
    match ARGS[2].as_str() {
        "retry" => HandlerOutcome::retry(),
        _ => HandlerOutcome::retry_after(Duration::from_millis(10)),
    }
}

#[subscriber(AmqpAddress::queue(&ARGS[1]).credit(ARGS[4].parse().unwrap()))]
async fn consume(body: &Body<'_>, ctx: &mut Context<'_>) -> HandlerOutcome {
    START.get_or_init(|| (ProcessTime::now(), Instant::now()));
    if ARGS[2] == "read" {
        assert_eq!(body.0.len(), 1024);
        assert!(ctx.headers().get_str("message-id").is_some());
        assert_eq!(ctx.headers().get_str("kind"), Some("benchmark"));
    }
    if REMAINING.fetch_sub(1, Ordering::Relaxed) == 1 {
        DONE.notify_one();
    }
    HandlerOutcome::ack()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let number: std::num::NonZeroU32 = ARGS[3].parse()?;
    REMAINING.store(number.get(), Ordering::Relaxed);
    RustStream::new(AppInfo::new("peer", "0"))
        .with_broker(AmqpBroker::new(&ARGS[0]), |broker| {
            if ARGS[2].starts_with("retry") {
                broker
                    .include(fail)
                    .max_attempts(number)
                    .dead_letter(format!("{}.dead", ARGS[1]));
            } else {
                broker.include(consume);
            }
        })
        .run_until(DONE.notified())
        .await?;
    if let Some((cpu, wall)) = START.get() {
        let (cpu, wall) = (cpu.elapsed().as_secs_f64(), wall.elapsed().as_secs_f64());
        println!(r#"{{"cpu_seconds": {cpu}, "wall_seconds": {wall}}}"#);
    }
    Ok(())
}
