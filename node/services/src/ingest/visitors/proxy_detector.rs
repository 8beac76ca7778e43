//! Detects that visitors are hidden behind a proxy, and names the setting that fixes it. Without
//! that setting, all visitors of a site appear to be located at its proxy. This module does no I/O.

use std::net::IpAddr;
use std::time::Duration;

/// An observation window ends once it has this many requests and has lasted for `WINDOW`.
const REQUESTS_MIN: u64 = 100;
const WINDOW: Duration = Duration::from_secs(600);
/// Percentage of requests that have to match.
const MATCHING_PERCENT_MIN: u64 = 95;
/// Maximum number of addresses that are counted, and maximum number of addresses that one proxy may
/// have.
const ADDRESSES_MAX: usize = 16;
const PROXY_ADDRESSES_MAX: usize = 3;
/// This many different browsers cannot belong to one person.
const AGENTS_MIN: usize = 5;

/// A request from a browser.
#[derive(Clone, Copy, Debug)]
pub struct BrowserRequest {
    /// The address that is assumed to be the client's.
    pub address: IpAddr,
    /// Whether the request came through an untrusted proxy that reports a different client address.
    pub is_proxied: bool,
    /// Hash of `User-Agent`.
    pub agent: u64,
}

#[derive(Debug, Default)]
pub struct ProxyDetector {
    began: Option<Duration>,
    requests: u64,
    proxied: u64,
    addresses: Vec<(IpAddr, u64)>,
    agents: Vec<u64>,
    /// The warning from the previous observation window, if any.
    previous: Option<String>,
    is_reported: bool,
}

impl ProxyDetector {
    /// Records a request. `now` is monotonic.
    pub fn observe(&mut self, now: Duration, request: BrowserRequest) {
        let began = *self.began.get_or_insert(now);
        if self.requests >= REQUESTS_MIN && now.saturating_sub(began) >= WINDOW {
            *self = Self {
                began: Some(now),
                previous: self.judge(),
                is_reported: self.is_reported,
                ..Self::default()
            };
        }
        self.requests += 1;
        self.proxied += u64::from(request.is_proxied);
        if let Some((_, requests)) =
            self.addresses.iter_mut().find(|(address, _)| *address == request.address)
        {
            *requests += 1;
        } else if self.addresses.len() < ADDRESSES_MAX {
            self.addresses.push((request.address, 1));
        }
        if self.agents.len() < AGENTS_MIN && !self.agents.contains(&request.agent) {
            self.agents.push(request.agent);
        }
    }

    /// A warning for operators, from the current window or, if that has too few requests, the
    /// previous one.
    pub fn finding(&self) -> Option<String> {
        if self.requests >= REQUESTS_MIN { self.judge() } else { self.previous.clone() }
    }

    /// Returns the finding, unless this function has returned it before.
    pub fn new_finding(&mut self) -> Option<String> {
        let finding = self.finding();
        let was_told = std::mem::replace(&mut self.is_reported, finding.is_some());
        finding.filter(|_| !was_told)
    }

    fn judge(&self) -> Option<String> {
        let is_nearly_all = |requests: u64| requests * 100 >= self.requests * MATCHING_PERCENT_MIN;
        let mut addresses = self.addresses.clone();
        addresses.sort_by_key(|(_, requests)| std::cmp::Reverse(*requests));
        let (most, _) = addresses.first()?;
        if is_nearly_all(self.proxied) {
            return Some(format!(
                "all visitors seem to come from {most}, which is a proxy: add it to \
                 `clients.trusted_proxies`, or their countries are wrong"
            ));
        }
        let from_few: u64 =
            addresses.iter().take(PROXY_ADDRESSES_MAX).map(|(_, requests)| requests).sum();
        (is_nearly_all(from_few) && self.agents.len() >= AGENTS_MIN).then(|| {
            format!(
                "all visitors seem to come from {most}, with many browsers: a proxy hides their \
                 addresses. Have it send `X-Forwarded-For`, and add it to \
                 `clients.trusted_proxies`, or their countries are wrong"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(address: [u8; 4], is_proxied: bool, agent: u64) -> BrowserRequest {
        BrowserRequest { address: address.into(), is_proxied, agent }
    }

    fn after(requests: impl IntoIterator<Item = BrowserRequest>) -> ProxyDetector {
        let mut proxies = ProxyDetector::default();
        requests.into_iter().for_each(|request| proxies.observe(Duration::ZERO, request));
        proxies
    }

    #[test]
    fn an_unknown_proxy_is_detected_by_its_headers_or_its_many_browsers() {
        let mut proxied = after((0..120).map(|n| request([10, 0, 0, 4], n != 7, 1)));
        let told = proxied.new_finding().expect("a finding");
        assert!(told.contains("10.0.0.4") && told.contains("`clients.trusted_proxies`"), "{told}");
        assert_eq!(
            (proxied.new_finding(), proxied.finding()),
            (None, Some(told)),
            "it is logged once"
        );
        let silent = after((0..120).map(|n| request([172, 17, 0, 1], false, n % 9)));
        assert!(
            silent.finding().is_some_and(
                |told| told.contains("172.17.0.1") && told.contains("`X-Forwarded-For`")
            )
        );
    }

    #[test]
    fn distinct_addresses_single_visitors_and_quiet_sites_cause_no_finding() {
        assert_eq!(after((0..200).map(|n| request([9, 9, 9, n as u8], false, n))).finding(), None);
        assert_eq!(after((0..200).map(|n| request([127, 0, 0, 1], false, n % 2))).finding(), None);
        assert_eq!(after((0..99).map(|n| request([10, 0, 0, 4], true, n))).finding(), None);
        // Some visitors use a proxy of their own.
        assert_eq!(
            after((0..200).map(|n| request([9, 9, 9, n as u8], n % 3 == 0, n))).finding(),
            None
        );
    }

    #[test]
    fn a_finding_lasts_until_enough_requests_contradict_it() {
        let mut proxies = after((0..120).map(|_| request([10, 0, 0, 4], true, 1)));
        proxies.observe(WINDOW, request([9, 9, 9, 9], false, 1));
        assert!(proxies.finding().is_some());
        (0..120).for_each(|n| proxies.observe(WINDOW, request([9, 9, 9, n], false, 1)));
        assert_eq!(proxies.finding(), None);
    }
}
