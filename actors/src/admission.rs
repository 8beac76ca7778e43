//! Admission control: limits the bytes of all requests that are being processed on a node.
//!
//! A request takes permits for memory *before* it uses the memory. If there are not enough, it
//! waits briefly in a bounded queue, and is then refused. Permits are granted in order, so that
//! small requests do not starve large ones. Tenants take turns ([`tenant_queues`]), so that a busy
//! tenant does not delay the others.

pub mod tenant_queues;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tallymesh_protocol::tenant::Tenant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use tenant_queues::TenantQueues;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdmissionLimits {
    /// Limit for all requests together, in bytes. At most `u32::MAX`.
    pub bytes_max: usize,
    /// Maximum wait for a permit.
    pub wait: Duration,
    /// Maximum number of waiting requests per tenant.
    pub waiters_max: usize,
}

/// Why a request was refused. The client can retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("requests in flight already use {limit_bytes} bytes")]
    Full { limit_bytes: usize },
    #[error("{limit} requests are already waiting for memory")]
    QueueFull { limit: usize },
    #[error("a request may use at most {limit_bytes} bytes")]
    NeverFits { limit_bytes: usize },
}

/// Admission statistics: counters since the start, and current values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AdmissionStats {
    pub held_bytes: usize,
    pub limit_bytes: usize,
    pub waiting: usize,
    pub waited: u64,
    pub refused: u64,
}

/// Handle to the limits. Clones share them.
#[derive(Clone, Debug)]
pub struct Admission {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    permits: Arc<Semaphore>,
    limits: AdmissionLimits,
    queues: TenantQueues,
    waited: AtomicU64,
    refused: AtomicU64,
}

/// Permission to use some bytes of memory. Dropping it releases them.
#[derive(Debug)]
pub struct Permit {
    shared: Arc<Shared>,
    tenant: Tenant,
    permit: OwnedSemaphorePermit,
}

impl Admission {
    pub fn new(limits: AdmissionLimits) -> Self {
        let limits = AdmissionLimits {
            bytes_max: limits.bytes_max.min(Semaphore::MAX_PERMITS).min(u32::MAX as usize),
            ..limits
        };
        Self {
            shared: Arc::new(Shared {
                permits: Arc::new(Semaphore::new(limits.bytes_max)),
                queues: TenantQueues::new(limits.waiters_max),
                limits,
                waited: AtomicU64::new(0),
                refused: AtomicU64::new(0),
            }),
        }
    }

    /// Takes a permit for `bytes`, and waits for it if necessary.
    ///
    /// # Errors
    /// See [`Refused`].
    pub async fn enter(&self, tenant: &Tenant, bytes: usize) -> Result<Permit, Refused> {
        let permit = self.shared.take(tenant, bytes, self.shared.limits.wait).await?;
        Ok(Permit { shared: self.shared.clone(), tenant: tenant.clone(), permit })
    }

    /// Whether memory is short: requests are waiting, or less than a quarter is free.
    pub fn is_pressed(&self) -> bool {
        let shared = &self.shared;
        shared.queues.waiting() > 0
            || shared.permits.available_permits() < shared.limits.bytes_max / 4
    }

    pub fn stats(&self) -> AdmissionStats {
        let shared = &self.shared;
        AdmissionStats {
            held_bytes: shared.limits.bytes_max - shared.permits.available_permits(),
            limit_bytes: shared.limits.bytes_max,
            waiting: shared.queues.waiting(),
            waited: shared.waited.load(Ordering::Relaxed),
            refused: shared.refused.load(Ordering::Relaxed),
        }
    }
}

impl Permit {
    /// Returns the configured maximum wait for a permit.
    pub fn wait_max(&self) -> Duration {
        self.shared.limits.wait
    }

    pub fn bytes(&self) -> usize {
        self.permit.num_permits()
    }

    /// Changes the size of the permit: releases bytes, or takes more as [`Admission::enter`] does.
    /// If that fails, the permit keeps its size.
    ///
    /// # Errors
    /// See [`Refused`].
    pub async fn resize(&mut self, bytes: usize) -> Result<(), Refused> {
        self.resize_within(bytes, self.shared.limits.wait).await
    }

    /// Like [`Self::resize`], but waits at most `wait`.
    ///
    /// # Errors
    /// See [`Refused`].
    pub async fn resize_within(&mut self, bytes: usize, wait: Duration) -> Result<(), Refused> {
        let held = self.bytes();
        if bytes <= held {
            drop(self.permit.split(held - bytes));
            return Ok(());
        }
        if bytes > self.shared.limits.bytes_max {
            self.shared.refused.fetch_add(1, Ordering::Relaxed);
            return Err(Refused::NeverFits { limit_bytes: self.shared.limits.bytes_max });
        }
        let more = self.shared.take(&self.tenant, bytes - held, wait).await?;
        self.permit.merge(more);
        Ok(())
    }
}

impl Shared {
    async fn take(
        &self,
        tenant: &Tenant,
        bytes: usize,
        wait: Duration,
    ) -> Result<OwnedSemaphorePermit, Refused> {
        let result = self.try_take(tenant, bytes, wait).await;
        if result.is_err() {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    async fn try_take(
        &self,
        tenant: &Tenant,
        bytes: usize,
        wait: Duration,
    ) -> Result<OwnedSemaphorePermit, Refused> {
        let limits = &self.limits;
        let full = Refused::Full { limit_bytes: limits.bytes_max };
        let count = u32::try_from(bytes).ok().filter(|_| bytes <= limits.bytes_max);
        let count = count.ok_or(Refused::NeverFits { limit_bytes: limits.bytes_max })?;
        if let Ok(permit) = self.permits.clone().try_acquire_many_owned(count) {
            return Ok(permit);
        }
        if wait.is_zero() {
            return Err(full);
        }
        let waiter =
            self.queues.enter(tenant).ok_or(Refused::QueueFull { limit: limits.waiters_max })?;
        self.waited.fetch_add(1, Ordering::Relaxed);
        let in_turn = async {
            let _turn = waiter.turn().await;
            self.permits.clone().acquire_many_owned(count).await
        };
        match tokio::time::timeout(wait, in_turn).await {
            Ok(Ok(permit)) => Ok(permit),
            // The semaphore is never closed, so this is a time-out.
            Ok(Err(_)) | Err(_) => Err(full),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission(bytes_max: usize, wait_ms: u64, waiters_max: usize) -> Admission {
        Admission::new(AdmissionLimits {
            bytes_max,
            wait: Duration::from_millis(wait_ms),
            waiters_max,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn full_admission_rejects_after_a_short_wait_and_recovers() {
        let admission = admission(100, 50, 4);
        let first = admission.enter(&Tenant::default(), 80).await.expect("room");
        assert_eq!(
            admission.enter(&Tenant::default(), 30).await.expect_err("full"),
            Refused::Full { limit_bytes: 100 }
        );
        assert_eq!(
            admission.stats(),
            AdmissionStats { held_bytes: 80, limit_bytes: 100, waiting: 0, waited: 1, refused: 1 }
        );
        drop(first);
        assert_eq!(admission.enter(&Tenant::default(), 100).await.expect("room").bytes(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_request_gets_its_permit_as_soon_as_possible() {
        let admission = admission(100, 1_000, 4);
        let mut first = admission.enter(&Tenant::default(), 100).await.expect("room");
        let waiter = tokio::spawn({
            let admission = admission.clone();
            async move { admission.enter(&Tenant::default(), 60).await.map(|r| r.bytes()) }
        });
        tokio::task::yield_now().await;
        assert_eq!(admission.stats().waiting, 1);
        first.resize(40).await.expect("shrinking always works");
        assert_eq!(waiter.await.expect("no panic"), Ok(60));
    }

    #[tokio::test(start_paused = true)]
    async fn pressure_is_reported_before_all_permits_are_taken() {
        let admission = admission(100, 50, 4);
        let mut permit = admission.enter(&Tenant::default(), 75).await.expect("room");
        assert!(!admission.is_pressed());
        permit.resize(76).await.expect("room");
        assert!(admission.is_pressed());
    }

    #[tokio::test(start_paused = true)]
    async fn queue_is_bounded_and_a_dropped_waiter_leaves_it() {
        let admission = admission(10, 1_000, 1);
        let _all = admission.enter(&Tenant::default(), 10).await.expect("room");
        let waiter = tokio::spawn({
            let admission = admission.clone();
            async move { admission.enter(&Tenant::default(), 1).await.map(drop) }
        });
        tokio::task::yield_now().await;
        assert_eq!(
            admission.enter(&Tenant::default(), 1).await.expect_err("the queue is full"),
            Refused::QueueFull { limit: 1 }
        );
        waiter.abort();
        assert!(waiter.await.expect_err("aborted").is_cancelled());
        assert_eq!(admission.stats().waiting, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn permit_keeps_its_size_if_it_cannot_grow() {
        let admission = admission(100, 0, 4);
        let mut permit = admission.enter(&Tenant::default(), 60).await.expect("room");
        let other = admission.enter(&Tenant::default(), 30).await.expect("room");
        assert_eq!(permit.resize(90).await, Err(Refused::Full { limit_bytes: 100 }));
        assert_eq!(permit.bytes(), 60);
        drop(other);
        permit.resize(90).await.expect("room");
        assert_eq!((permit.bytes(), admission.stats().held_bytes), (90, 90));
        assert_eq!(permit.resize(101).await, Err(Refused::NeverFits { limit_bytes: 100 }));
    }
}
