"""Hypothesis strategies for the commands that concern DNS providers and notification targets."""

from hypothesis import strategies as st

from cube.model import commands as c
from cube.model import dns
from cube.model.finding_records import FindingCode, FindingRecord
from cube.model.network.lookups import Destination, Lookup
from cube.model.notifications import SendError, SendFailure


def dns_bodies() -> st.SearchStrategy[c.Body]:
    name, records = "a.org", st.sampled_from([(), (dns.address_record("192.0.2.1"),)])
    reports = st.tuples(st.builds(dns.DnsReport, st.just(name), records, claimed=records))
    terms, settings = st.integers(1, 3), st.just(dns.DnsSettings())
    destinations = st.sampled_from([(), (Destination("192.0.2.1"),)])
    return st.one_of(
        st.builds(c.RecordLookups, st.tuples(st.builds(Lookup, st.just(name), destinations))),
        st.builds(dns.RecordDnsNames, terms, settings, reports, st.sampled_from([(), (name,)])),
        st.builds(dns.TakeOverRecords, st.fixed_dictionaries({name: records})),
    )


def notify_bodies() -> st.SearchStrategy[c.Body]:
    names = st.sampled_from(["ops", "mail", "No"])
    url = c.OwnSecret("notify/ops", bytes(60), 10, bytes(32))
    found = st.builds(FindingRecord, st.sampled_from(FindingCode), st.just("n1"))
    failures = st.none() | st.builds(SendFailure, st.sampled_from(SendError))
    return st.one_of(
        st.builds(c.AddNotifyTarget, names, st.just(url), st.just("json"), st.booleans()),
        st.builds(c.RemoveNotifyTarget, names),
        st.builds(c.RecordFindings, st.tuples(found), st.tuples(found.map(lambda one: one.key))),
        st.builds(c.RecordDelivery, names, st.integers(-1, 3), failures),
    )
