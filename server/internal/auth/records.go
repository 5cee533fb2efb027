package auth

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/batch"
)

// This file converts between a table and the records of its compacted topic. docs/internals/permissions.md describes
// the format.

const (
	formatVersion = 5
	seedBytes     = 32

	// A key begins with the kind of its record. Further fields follow, each after a separator.
	headerKind, userKind, aclKind = "header", "user", "acl"
	separator                     = "\t"
	// aclValue is the value of each ACL's record, whose key says everything.
	aclValue = "{}"
)

// ErrFormat is wrapped by the errors for records that are invalid, or have another version of the format.
var ErrFormat = errors.New("invalid table of users")

// header is the value of the record with which each change ends.
type header struct {
	Version int `json:"version"`
	// Seed is a random key from which the SCRAM salts of users that do not exist are derived.
	Seed []byte `json:"seed"`
	// Digest is the XOR of the hashes of all other current records.
	Digest []byte `json:"digest"`
	// QuotasCleaned says that [draft.deleteOrphanedQuotas] has finished.
	QuotasCleaned bool `json:"quotas_cleaned,omitempty"`
}

// Intact reports whether the table has exactly the records that the leader had when it wrote the table's header.
func (t *Table) Intact() bool {
	isEmpty := t.header.Version == 0 && t.bytes == 0
	return isEmpty || bytes.Equal(t.header.Digest, t.digest[:])
}

func userKey(name string) string { return userKind + separator + name }

func aclKey(p Principal, a api.ACL) string {
	effect := "allow"
	if a.Deny {
		effect = "deny"
	}
	fields := []string{aclKind, p.String(), effect, a.Permission.String(), cmp.Or(a.Host, anyHost), a.Pattern}
	return strings.Join(fields, separator)
}

// parseACLKey is the inverse of aclKey.
func parseACLKey(key string) (p Principal, r rule, err error) {
	fields := strings.Split(key, separator)
	if len(fields) != 6 {
		return p, r, errors.New("the key of an ACL must have 6 fields")
	}
	permission, known := api.ParsePermission(fields[3])
	if !known {
		return p, r, fmt.Errorf("unknown permission %.50q", fields[3])
	}
	a := api.ACL{Permission: permission, Deny: fields[2] == "deny", Host: fields[4], Pattern: fields[5]}
	if p, err = ParsePrincipal(fields[1]); err != nil {
		return p, r, err
	}
	if r, err = newRule(a); err != nil {
		return p, r, err
	}
	if aclKey(p, r.ACL) != key { // a tombstone would not find the record
		return p, r, errors.New("the key is not canonical")
	}
	return p, r, nil
}

// draft is a copy of a table that is being modified. It shares all users and ACLs that it has not changed.
type draft struct {
	*Table
	ownACLs    map[*aclSet]bool // the sets that are not shared
	ownsQuotas bool             // the quotas are not shared
	// written has the new value of each record that [draft.write] has changed, or nil if it has deleted the record.
	written map[string][]byte

	// The remaining fields are only for [Table.Change].
	level        catalog.Level // the cluster's format level
	deletedUsers map[string]bool
}

func (t *Table) edit() *draft {
	c := *t
	c.users, c.acls, c.tokens = cloneMap(t.users), cloneMap(t.acls), cloneMap(t.tokens)
	return &draft{Table: &c, ownACLs: map[*aclSet]bool{}, written: map[string][]byte{}, deletedUsers: map[string]bool{}}
}

// cloneMap is like [maps.Clone], but never returns nil.
func cloneMap[K comparable, V any](m map[K]V) map[K]V {
	if m == nil {
		return map[K]V{}
	}
	return maps.Clone(m)
}

// apply applies a record, which is a tombstone if value is nil. It is the only way in which a table changes, so the
// leader cannot write a record that nodes cannot read. It does not keep value.
func (d *draft) apply(key string, value []byte) (err error) {
	var old []byte
	switch kind, name, _ := strings.Cut(key, separator); kind {
	case headerKind:
		d.header, err = parseHeader(value)
		return err
	case userKind:
		old, err = d.applyUser(name, value)
	case aclKind:
		old, err = d.applyACL(key, value)
	case quotaKind:
		old, err = d.applyQuota(key, value)
	default:
		// If a newer server has written the record, the digest shows that the table is incomplete without it.
		return nil
	}
	if err != nil {
		return fmt.Errorf("%w: record %.100q: %v", ErrFormat, key, err)
	}
	d.bytes -= d.toggleInDigest(key, old)
	d.bytes += d.toggleInDigest(key, value)
	return nil
}

// toggleInDigest adds a record to the digest or removes it, and returns its size. It ignores a tombstone.
func (d *draft) toggleInDigest(key string, value []byte) (size int) {
	if value == nil {
		return 0
	}
	hash := sha256.Sum256(slices.Concat([]byte(key), []byte{0}, value))
	subtle.XORBytes(d.digest[:], d.digest[:], hash[:])
	return len(key) + len(value)
}

func parseHeader(value []byte) (h header, err error) {
	if json.Unmarshal(value, &h) != nil || h.Version != formatVersion || len(h.Seed) != seedBytes {
		return h, fmt.Errorf("%w: its header does not have version %d of the format", ErrFormat, formatVersion)
	}
	return h, nil
}

// IsHeader reports whether a record is the one with which each change of a table ends.
func IsHeader(r batch.Record) bool {
	_, err := parseHeader(r.Value)
	return string(r.Key) == headerKind && err == nil
}

// applyUser applies the record of a user, and returns the record's previous value.
func (d *draft) applyUser(name string, value []byte) (old []byte, err error) {
	previous := d.user(name)
	for _, token := range previous.Tokens {
		if d.tokens[token.ID] == previous { // an earlier record of this change may have given the id to another user
			delete(d.tokens, token.ID)
		}
	}
	delete(d.users, name)
	if value == nil {
		return previous.stored, nil
	}
	u := &User{Name: name, stored: bytes.Clone(value)}
	if err := decodeUser(value, u); err != nil {
		return nil, err
	}
	d.users[name] = u
	for _, token := range u.Tokens {
		d.tokens[token.ID] = u
	}
	return previous.stored, cmp.Or(CheckUserName(name), checkCredentials(u.Credentials))
}

// decodeUser decodes the value of a user's record. It refuses unknown fields, because a later version may use them to
// restrict the user. The format level normally keeps such records away, but damage can hide the entry that raised it.
func decodeUser(value []byte, u *User) error {
	decoder := json.NewDecoder(bytes.NewReader(value))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(u); err != nil {
		return err
	}
	if decoder.InputOffset() != int64(len(value)) {
		return errors.New("the value has bytes after its JSON object")
	}
	return nil
}

// applyACL applies the record of an ACL, and returns the record's previous value.
func (d *draft) applyACL(key string, value []byte) (old []byte, err error) {
	p, r, err := parseACLKey(key)
	if err != nil {
		return nil, err
	}
	if value != nil && string(value) != aclValue {
		return nil, errors.New("the ACL has an unknown value")
	}
	set := d.acls[p]
	if set == nil {
		set = &aclSet{principal: p, rules: map[api.Pattern][]rule{}}
	} else if !d.ownACLs[set] {
		set = set.clone()
	}
	d.acls[p] = set
	d.ownACLs[set] = true
	if set.has(r) {
		old = []byte(aclValue)
		set.remove(r)
	}
	if value != nil {
		set.add(r)
	}
	if at, found := slices.BinarySearch(d.denyingSSORoles, p.Name); !found && r.Deny && p.IsRole && isSSO(p.Name) {
		d.denyingSSORoles = slices.Insert(slices.Clone(d.denyingSSORoles), at, p.Name)
	}
	if set.count == 0 {
		delete(d.acls, p)
	}
	return old, nil
}

// write applies a new record, and notes it for the log unless it changes nothing.
func (d *draft) write(key string, value []byte) error {
	before := d.digest
	err := d.apply(key, value)
	if d.digest != before {
		d.written[key] = value
	}
	return err
}

// seal returns the records for these changed values, followed by a header with the digest of t.
func (t *Table) seal(values map[string][]byte) (records []batch.Record) {
	for _, key := range slices.Sorted(maps.Keys(values)) {
		records = append(records, batch.Record{Key: []byte(key), Value: values[key]})
	}
	h := header{Version: formatVersion, Seed: t.header.Seed, Digest: t.digest[:], QuotasCleaned: t.header.QuotasCleaned}
	if h.Seed == nil {
		h.Seed = make([]byte, seedBytes)
		_, _ = rand.Read(h.Seed) // never fails
	}
	value, _ := json.Marshal(h) // the type cannot fail
	return append(records, batch.Record{Key: []byte(headerKind), Value: value})
}

// Parse builds a table from the current value of each key in its topic. The table may not be [Table.Intact]. The error
// wraps [ErrFormat].
func Parse(values map[string][]byte) (*Table, error) {
	d := new(Table).edit()
	for key, value := range values {
		if err := d.apply(key, value); err != nil {
			return nil, err
		}
	}
	return d.Table, nil
}

// Replace returns the records to append to a topic with the values current, so that it has an intact table with the
// values wanted. There are none if it has that table already. The error wraps [ErrFormat].
func Replace(current, wanted map[string][]byte) ([]batch.Record, error) {
	t, err := Parse(wanted)
	if err != nil || t.Intact() && maps.EqualFunc(current, wanted, bytes.Equal) {
		return nil, err
	}
	changed := map[string][]byte{}
	for _, values := range []map[string][]byte{current, wanted} {
		for key := range values {
			if key != headerKind && !bytes.Equal(current[key], wanted[key]) {
				changed[key] = wanted[key]
			}
		}
	}
	return t.seal(changed), nil
}

// DenyTopics returns a copy of a table's values, with further ACLs that leave some topics to administrators.
func DenyTopics(values map[string][]byte, topics []string) map[string][]byte {
	values = cloneMap(values)
	for _, topic := range topics {
		denyAll := api.ACL{Permission: api.PermissionAdmin, Pattern: topic, Deny: true}
		values[aclKey(Principal{Name: api.Everyone}, denyAll)] = []byte(aclValue)
	}
	return values
}
