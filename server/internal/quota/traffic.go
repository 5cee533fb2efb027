package quota

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// A user may write this much of its groups' state regardless of quotas, so that its consumers continue to work while
	// its producers are throttled.
	freeStatePerRequest = 32 << 10
	freeStatePerSecond  = 128 << 10
	freeStateBurst      = 1 << 20
)

// Traffic is a node's state of byte rates and usage. It may be used concurrently.
type Traffic struct {
	Users, Topics Counters
	ReadBytes     atomic.Uint64 // of all clients
	SentRecords   atomic.Uint64 // number of records sent to clients
	Redirects     atomic.Uint64 // number of times that a consumer's partition was sent to another node

	buckets   Buckets
	freeState *limit.Rate // by user
}

// NewTraffic returns the state of a node that has served no client yet.
func NewTraffic() *Traffic {
	return &Traffic{freeState: limit.NewRate(freeStatePerSecond, freeStateBurst)}
}

// Rates charges the byte rates of one client, and never waits. The zero value has no limits, as is right for admin keys
// and the server itself.
type Rates struct {
	traffic                *Traffic
	quotas                 *Set
	user, userID, clientID string
}

// Rates returns the byte rates of a user's client. userID may be empty. It keeps a new user from inheriting the debts
// of a deleted one with its name.
func (t *Traffic) Rates(quotas *Set, user, userID, clientID string) Rates {
	return Rates{t, quotas, user, userID, clientID}
}

// quota returns the byte rate that applies, whose value is 0 if there is none.
func (r Rates) quota(name api.QuotaName) api.Quota {
	if r.traffic == nil {
		return api.Quota{}
	}
	return r.quotas.Rate(name, r.user, r.clientID)
}

// Limit returns a rate in bytes per second, or 0 if there is none.
func (r Rates) Limit(name api.QuotaName) int64 { return r.quota(name).Value }

// bucketOf returns a byte rate in the form that selects its token bucket.
func (r Rates) bucketOf(q api.Quota) api.Quota {
	if q.User != "" {
		q.User = cmp.Or(r.userID, q.User)
	}
	return q
}

// Take charges n bytes and returns 0, or else returns for how long the client is over its rate.
func (r Rates) Take(name api.QuotaName, n int) time.Duration {
	q := r.quota(name)
	if q.Value == 0 {
		return 0
	}
	return r.traffic.buckets.Take(r.bucketOf(q), r.user, n)
}

// CountThrottled counts a request of a client that is over its rate.
func (r Rates) CountThrottled() { r.traffic.Users.Of(r.user).Throttled.Add(1) }

// Throttle returns how long the client should pause after the current request, as in Kafka's throttle_time_ms.
func (r Rates) Throttle(name api.QuotaName) time.Duration {
	delay := r.Take(name, 0)
	if delay > 0 {
		r.CountThrottled()
	}
	return delay
}

// Try charges n bytes, or returns a Throttled error.
func (r Rates) Try(name api.QuotaName, n int) error {
	delay := r.Take(name, n)
	if delay == 0 {
		return nil
	}
	r.CountThrottled()
	q := r.quota(name)
	err := errcode.New(errcode.Throttled, "%s has exceeded its %s of %s per second: retry in %v",
		q.QuotaEntity, name, units.Size(q.Value), delay.Round(time.Millisecond))
	err.RetryAfter = delay
	return err
}

// ChargeAppend charges and counts an append of n bytes, or returns a Throttled error.
func (r Rates) ChargeAppend(n int) error {
	if n == 0 || r.traffic == nil {
		return nil
	}
	if err := r.Try(api.ProducerByteRate, n); err != nil {
		return err
	}
	r.traffic.Users.Of(r.user).BytesIn.Add(int64(n))
	return nil
}

// CheckRead returns a Throttled error if the client is over its rate for reads.
func (r Rates) CheckRead() error { return r.Try(api.ConsumerByteRate, 0) }

// ChargeReadWork counts work that a read has done, such as filtering, as n bytes against the client's rate for reads.
// The client's next read is throttled until it has paid.
func (r Rates) ChargeReadWork(n int) {
	if q := r.quota(api.ConsumerByteRate); q.Value != 0 {
		r.traffic.buckets.Charge(r.bucketOf(q), r.user, n)
	}
}

// FreeStateBytes returns how much of a group's state the current request may write regardless of quotas.
func (r Rates) FreeStateBytes() int {
	if r.traffic != nil && !r.traffic.freeState.Allows(r.user) {
		return 0
	}
	return freeStatePerRequest
}

// TakeFreeState uses the user's allowance for n bytes of a group's state, and returns how many of them it covers.
func (r Rates) TakeFreeState(n int) (free int) {
	free = min(n, freeStatePerRequest)
	if r.traffic != nil {
		r.traffic.freeState.Add(r.user, free)
	}
	return free
}
