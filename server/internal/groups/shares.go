package groups

import (
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
)

// This file joins package share with the names, the settings and the descriptions of all groups.

// The protocol type and the assignor of each share group, as Kafka calls them.
const shareType, shareAssignor = "share", "simple"

func (m *Machine) shareSettings(group string) share.Settings {
	s := m.settings[group]
	reset, _ := parseReset(s.value(shareReset)) // the rule has accepted it
	return share.Settings{
		Session: s.duration(shareSession), Heartbeat: s.duration(shareHeartbeat), Lock: s.duration(lockDuration),
		Renew: s.value(shareRenew) == "true", DeliveryLimit: s.number(deliveryLimit), MaxLocks: s.number(maxLocks),
		Committed: s.value(shareIsolation) == "read_committed", Reset: reset,
		Backoff:     s.backoff(),
		DeadLetters: share.DeadLetterSettings{Topic: s.value(deadLetterTopic), Copy: s.value(deadLetterCopy) == "true", User: s.writer},
	}
}

func (s ownSettings) backoff() share.Backoff {
	b := share.Backoff{First: s.duration(retryBackoff), Max: s.duration(maxRetryBackoff)}
	_, b.Members = s.values[retryBackoff]
	if _, own := s.values[maxRetryBackoff]; own { // the default maximum must not shorten a backoff that the group has chosen
		b.First = min(b.First, b.Max)
	}
	return b
}

func (m *Machine) checkShareName(group string) error {
	if group == "" || !validName(group) {
		return errcode.New(errcode.InvalidGroup, "the name of a group must have 1 to %d bytes of UTF-8", maxName)
	}
	if d := m.Summary(group); d.State != Dead {
		return d.NotFound(Share)
	}
	return nil
}

func (m *Machine) shareHistory(group string) (history, State) {
	s := m.Shares.Summary(group)
	if s.Members == 0 {
		return history{Share, shareType, s.Epoch}, Empty
	}
	return history{Share, shareType, s.Epoch}, Stable
}

func (m *Machine) shareMembers(group string) (members []Member) {
	for _, o := range m.Shares.Members(group) {
		members = append(members, Member{ID: o.ID, ClientID: o.ClientID, ClientHost: o.ClientHost, Share: &o})
	}
	return members
}
