// Package quota has a node's state of quotas: which quota applies, the token buckets for byte rates, the bytes that
// prefixes store, and bounded counters of usage. Package auth stores the quotas, and package broker makes requests wait
// for them. docs/internals/quotas.md has the design.
package quota

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
)

// key identifies a quota, or a token bucket.
type key struct {
	api.QuotaEntity
	name api.QuotaName
}

// Set holds the quotas of a cluster. A nil *Set has none. A set must not be modified once it is shared.
type Set struct {
	rates    map[key]int64
	prefixes []api.Quota // sorted; there are few, so they are searched linearly
}

// Clone returns a copy that the caller may modify.
func (s *Set) Clone() *Set {
	if s == nil {
		return &Set{rates: map[key]int64{}}
	}
	return &Set{rates: maps.Clone(s.rates), prefixes: slices.Clone(s.prefixes)}
}

// Put sets a quota, or removes it if its value is 0. It returns the previous value, or 0.
func (s *Set) Put(q api.Quota) (old int64) {
	if q.Prefix == "" {
		k := key{q.QuotaEntity, q.Name}
		old = s.rates[k]
		delete(s.rates, k)
		if q.Value != 0 {
			s.rates[k] = q.Value
		}
		return old
	}
	at, found := slices.BinarySearchFunc(s.prefixes, q, compare)
	if found {
		old = s.prefixes[at].Value
		s.prefixes = slices.Delete(s.prefixes, at, at+1)
	}
	if q.Value != 0 {
		s.prefixes = slices.Insert(s.prefixes, at, q)
	}
	return old
}

func compare(a, b api.Quota) int {
	return cmp.Or(cmp.Compare(a.Prefix, b.Prefix), cmp.Compare(a.User, b.User),
		cmp.Compare(a.ClientID, b.ClientID), cmp.Compare(a.Name, b.Name))
}

// RateCount returns the number of quotas for users and client ids.
func (s *Set) RateCount() int {
	if s == nil {
		return 0
	}
	return len(s.rates)
}

// Prefixes returns the quotas for prefixes. The caller must not modify them.
func (s *Set) Prefixes() []api.Quota {
	if s == nil {
		return nil
	}
	return s.prefixes
}

// List returns all quotas, sorted by prefix, user, client id and name.
func (s *Set) List() (all []api.Quota) {
	if s == nil {
		return nil
	}
	for k, value := range s.rates {
		all = append(all, api.Quota{QuotaEntity: k.QuotaEntity, Name: k.name, Value: value})
	}
	slices.SortFunc(all, compare)
	return append(all, s.prefixes...)
}

// OfTopic returns the quotas with this name whose prefixes match a topic.
func (s *Set) OfTopic(name api.QuotaName, topic string) (matching []api.Quota) {
	for _, q := range s.Prefixes() {
		if q.Name == name && strings.HasPrefix(topic, q.Prefix) {
			matching = append(matching, q)
		}
	}
	return matching
}

// Rate returns the byte rate that applies to a client, by Kafka's order of precedence, or a quota with the value 0. The
// result's entity says who shares the rate. For example, the default for users gives user "shop" the entity "shop".
func (s *Set) Rate(name api.QuotaName, user, clientID string) api.Quota {
	if s.RateCount() == 0 {
		return api.Quota{}
	}
	clientIDs := []string{clientID, api.DefaultEntity, ""}
	if clientID == "" {
		clientIDs = clientIDs[1:]
	}
	for _, u := range []string{user, api.DefaultEntity, ""} {
		for _, id := range clientIDs {
			q := api.Quota{Name: name, Value: s.rates[key{api.QuotaEntity{User: u, ClientID: id}, name}]}
			if q.Value == 0 {
				continue
			}
			// Only Kafka's clients have an id. All others must not end up in one bucket, whoever their user is.
			if u != "" || clientID == "" {
				q.User = user
			}
			if id != "" {
				q.ClientID = clientID
			}
			return q
		}
	}
	return api.Quota{}
}
