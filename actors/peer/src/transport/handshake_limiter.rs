//! Limits unauthenticated connections to the peer port, in total and for each address, so that one
//! host cannot keep the others out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::limits::{HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX};

#[derive(Default)]
pub struct HandshakeLimiter {
    open: Mutex<HashMap<IpAddr, usize>>,
}

/// Held by one unauthenticated connection. Dropping it frees the slot.
pub struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    from: IpAddr,
}

impl HandshakeLimiter {
    /// Admits a connection, or returns the reason why it is refused.
    pub fn admit(self: &Arc<Self>, from: IpAddr) -> Result<HandshakePermit, String> {
        let mut open = self.open.lock();
        if open.values().sum::<usize>() >= HANDSHAKES_MAX {
            return Err(format!(
                "{HANDSHAKES_MAX} connections have not said yet who they are: that is the limit"
            ));
        }
        let count = open.entry(from).or_default();
        if *count >= HANDSHAKES_PER_ADDRESS_MAX {
            return Err(format!(
                "{HANDSHAKES_PER_ADDRESS_MAX} connections of this address have not said yet who \
                 they are: that is the limit"
            ));
        }
        *count += 1;
        Ok(HandshakePermit { limiter: self.clone(), from })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut open = self.limiter.open.lock();
        if let Some(count) = open.get_mut(&self.from) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.from);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_leaves_room_for_others_and_gets_its_own_back() {
        let limiter = Arc::new(HandshakeLimiter::default());
        let from = |host: u8| IpAddr::from([10, 0, 0, host]);
        let mut held: Vec<HandshakePermit> = (0..HANDSHAKES_PER_ADDRESS_MAX)
            .map(|_| limiter.admit(from(1)).expect("room"))
            .collect();
        assert!(limiter.admit(from(1)).is_err_and(|reason| reason.contains("of this address")));
        drop(held.pop());
        held.push(limiter.admit(from(1)).expect("room again"));
        for host in 2.. {
            match limiter.admit(from(host)) {
                Ok(permit) => held.push(permit),
                Err(reason) => {
                    assert!(reason.starts_with(&HANDSHAKES_MAX.to_string()), "{reason}");
                    break;
                }
            }
        }
        assert_eq!(held.len(), HANDSHAKES_MAX);
        drop(held);
        assert!(limiter.open.lock().is_empty());
    }
}
