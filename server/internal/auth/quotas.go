package auth

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/quota"
)

const (
	// quotaKind begins the key of a quota's record.
	quotaKind = "quota"
	// The maximum numbers of quotas for users and client ids, and for prefixes.
	maxRateQuotas, maxPrefixQuotas = 25_000, 1000
	// maxClientID is the length, in bytes, to which the server truncates a client's id.
	maxClientID = 255
	// maxOrphansPerChange keeps the orphaned quotas from making a change too large for a log entry.
	maxOrphansPerChange = 1000
)

var errQuotaWithoutUsers = errcode.New(errcode.InvalidUser,
	`only a cluster with users can have quotas: add the first one with "zue-client user add"`)

// Quotas returns the table's quotas, which the caller must not modify.
func (t *Table) Quotas() *quota.Set { return t.quotas }

// Quotas returns the quotas of the table that this node has read last. It does not block. s may be nil.
func (s *Store) Quotas() *quota.Set {
	if s == nil {
		return nil
	}
	return cmp.Or(s.cachedTable.Load(), noUsers).quotas
}

// checkQuota returns an error unless the server can enforce a quota.
func checkQuota(q api.Quota) error {
	isRate := q.Name == api.ProducerByteRate || q.Name == api.ConsumerByteRate
	hasClient, hasPrefix := q.User != "" || q.ClientID != "", q.Prefix != ""
	switch {
	case !isRate && q.Name != api.StoredBytes && q.Name != api.PartitionCount:
		return errcode.New(errcode.InvalidUser, "quota %.100q: for clients, Zue enforces only %s and %s",
			q.Name, api.ProducerByteRate, api.ConsumerByteRate)
	case isRate && (hasPrefix || !hasClient):
		return errcode.New(errcode.InvalidUser, "quota %s: needs a user or a client id, and no prefix", q.Name)
	case !isRate && (hasClient || !hasPrefix):
		return errcode.New(errcode.InvalidUser, "quota %s: needs a prefix, and no user or client id", q.Name)
	case q.Value < 0:
		return errcode.New(errcode.InvalidUser, "quota %s=%d: must be positive", q.Name, q.Value)
	case len(q.Prefix) > api.MaxPattern || !topicPrefix.MatchString(q.Prefix):
		return errcode.New(errcode.InvalidUser, "prefix %.100q: must be the beginning of a topic's name", q.Prefix)
	case q.ClientID != "" && !isPrintable(q.ClientID, maxClientID):
		return errcode.New(errcode.InvalidUser, "client id %.100q: must have at most %d bytes of printable text",
			q.ClientID, maxClientID)
	case q.User != "":
		return CheckUserName(q.User)
	}
	return nil
}

func quotaKey(q api.Quota) string {
	return strings.Join([]string{quotaKind, string(q.Name), q.User, q.ClientID, q.Prefix}, separator)
}

// quotaValue returns the value of a quota's record, which is a tombstone for 0.
func quotaValue(n int64) []byte {
	if n == 0 {
		return nil
	}
	return strconv.AppendInt(nil, n, 10)
}

// applyQuota applies the record of a quota, and returns the record's previous value.
func (d *draft) applyQuota(key string, value []byte) (old []byte, err error) {
	fields := strings.Split(key, separator)
	if len(fields) != 5 {
		return nil, errors.New("the key of a quota must have 5 fields")
	}
	q := api.Quota{Name: api.QuotaName(fields[1])}
	q.User, q.ClientID, q.Prefix = fields[2], fields[3], fields[4]
	if value != nil {
		q.Value, err = strconv.ParseInt(string(value), 10, 64)
		if err != nil || !bytes.Equal(value, quotaValue(q.Value)) {
			return nil, errors.New("the value of a quota must be a positive number")
		}
	}
	if err := checkQuota(q); err != nil {
		return nil, err
	}
	if !d.ownsQuotas {
		d.quotas, d.ownsQuotas = d.quotas.Clone(), true
	}
	return quotaValue(d.quotas.Put(q)), nil
}

func (d *draft) setQuota(m UserChange) error {
	q := m.Quota
	if d.hasUnknownUser(q) && q.Value != 0 && !m.Lenient {
		return errUnknownUser(q.User)
	}
	if q.User != api.Everyone && strings.HasSuffix(q.User, "*") && q.Value != 0 && !m.Lenient {
		return errcode.New(errcode.InvalidUser, "user %s: cannot be a prefix: name one user, or * for each", q.User)
	}
	if err := d.write(quotaKey(q), quotaValue(q.Value)); err != nil {
		return err
	}
	if d.quotas.RateCount() > maxRateQuotas || len(d.quotas.Prefixes()) > maxPrefixQuotas {
		return errcode.New(errcode.InvalidUser,
			"a cluster can have at most %d byte rates, and %d quotas for prefixes: remove some",
			maxRateQuotas, maxPrefixQuotas)
	}
	return nil
}

// hasUnknownUser reports whether a quota is for a user that would have to be added first.
func (t *Table) hasUnknownUser(q api.Quota) bool {
	return q.User != "" && !t.Exists(q.User) && !isExternal(q.User)
}

// orphanedQuotas returns the quotas that the next change deletes, because older releases did not delete them with their
// users. That happens only once, so that Kafka's tools can set a quota before they create its user.
func (t *Table) orphanedQuotas(level catalog.Level) []api.Quota {
	if level < catalog.SafeDefaultsLevel || t.header.QuotasCleaned {
		return nil
	}
	orphans := slices.DeleteFunc(t.quotas.List(), func(q api.Quota) bool { return !t.hasUnknownUser(q) })
	return orphans[:min(len(orphans), maxOrphansPerChange)]
}

func (d *draft) deleteOrphanedQuotas() error {
	orphans := d.orphanedQuotas(d.level)
	if d.level >= catalog.SafeDefaultsLevel && len(orphans) < maxOrphansPerChange {
		d.header.QuotasCleaned = true
	}
	return d.deleteQuotas(orphans)
}

// deleteQuotasOfDeletedUsers runs once for all changes of a request, because it has to search all quotas.
func (d *draft) deleteQuotasOfDeletedUsers() error {
	if len(d.deletedUsers) == 0 {
		return nil
	}
	return d.deleteQuotas(slices.DeleteFunc(d.quotas.List(), func(q api.Quota) bool { return !d.deletedUsers[q.User] }))
}

func (d *draft) deleteQuotas(quotas []api.Quota) error {
	for _, q := range quotas {
		if err := d.write(quotaKey(q), nil); err != nil {
			return err
		}
	}
	return nil
}
