package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/users"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// LoginRequiredFile is a file in the data directory. If it exists, clients must log in, even if the log shows no users.
	// The server writes it when it sees users. It has their version as a decimal number, or is empty.
	LoginRequiredFile = "login-required"
	// catchUpWait is how long a request waits for a node that may not have the newest users.
	catchUpWait = 200 * time.Millisecond

	unprotectedWarning = "this server listens beyond loopback and has no users, so anyone who can connect can read and write: " +
		"add a user with \"zue-client user add\""
)

var errUsersUnknown = &wire.Error{Code: wire.CodeOverloaded, Message: "this node has not caught up with its cluster, so it cannot check rights: retry, or try another node"}

// accounts is what a node knows about users.
type accounts struct {
	dir           string
	loginRequired atomic.Bool // is never reset
	loaded        atomic.Pointer[userTable]
	newest        atomic.Uint64 // the version in LoginRequiredFile
	loading       sync.Mutex
	changing      sync.Mutex
}

// userTable is one version of the users.
type userTable struct {
	*users.Table
	version   uint64 // the end offset of users.Topic plus 1; 0 if there is no such topic
	partition uint32 // of users.Topic, or noPartition
}

func newAccounts(dir string) *accounts {
	a := &accounts{dir: dir}
	if b, err := os.ReadFile(filepath.Join(dir, LoginRequiredFile)); !errors.Is(err, fs.ErrNotExist) {
		version, _ := strconv.ParseUint(strings.TrimSpace(string(b)), 10, 64) // the file may be empty
		a.newest.Store(max(version, 1))
		a.loginRequired.Store(true)
	}
	return a
}

// users returns the newest users in this node's log. If the node is joining, or LoginRequiredFile names a newer
// version, it first waits up to patience for a barrier.
func (s *service) users(patience time.Duration) (*userTable, error) {
	at, err := s.locateUsers()
	if err != nil {
		return nil, err
	}
	loaded := s.accounts.loaded.Load()
	if loaded != nil && loaded.version == at.version {
		return loaded, nil
	}
	if at.version < s.accounts.newest.Load() || loaded == nil && s.mayHaveUsers() && s.joining() {
		ctx, cancel := context.WithTimeout(s.waits, patience)
		defer cancel()
		if _, err := s.node.Barrier(ctx); err != nil {
			return nil, errUsersUnknown
		}
	}
	return s.loadUsers()
}

// mayHaveUsers reports whether the cluster may have users that this node has not seen.
func (s *service) mayHaveUsers() bool {
	return s.accounts.loginRequired.Load() || s.keys.secrets.Load().strong
}

// joining reports whether the node may be reading the cluster's log from its beginning.
func (s *service) joining() bool {
	if s.cluster.alone() {
		return false
	}
	st, err := s.node.Status(s.waits)
	return err != nil || st.Role == core.RoleWaiting || st.Role == core.RoleJoining
}

// locateUsers returns the version and the partition of the users in the catalog.
func (s *service) locateUsers() (userTable, error) {
	topics := s.node.Catalog()
	if s.mayHaveUsers() && !topics.Complete() {
		return userTable{}, errUsersUnknown
	}
	var partition uint32
	if loaded := s.accounts.loaded.Load(); loaded != nil && loaded.version > 0 {
		partition = loaded.partition // Lookup would allocate
	} else if t, exists := topics.Lookup(users.Topic); exists {
		partition = t.Partitions[0]
		s.accounts.loginRequired.Store(true)
	} else {
		return userTable{partition: noPartition}, nil
	}
	u, err := topics.Usage(partition)
	if err != nil {
		return userTable{}, errUsersUnknown
	}
	return userTable{version: u.End + 1, partition: partition}, nil
}

// loadUsers reads the users from the log.
func (s *service) loadUsers() (*userTable, error) {
	a := s.accounts
	a.loading.Lock()
	defer a.loading.Unlock()
	t, err := s.locateUsers()
	if err != nil {
		return nil, err
	}
	if loaded := a.loaded.Load(); loaded != nil && loaded.version == t.version {
		return loaded, nil
	}
	if t.Table = new(users.Table); t.version > 1 {
		if t.Table, err = s.readUsers(t.partition, t.version-2); err != nil {
			if damage := storage.DamageIn(err); damage != nil {
				s.foundDamage(damage)
			}
			return nil, &wire.Error{Code: wire.CodeOverloaded, Message: "this node cannot read its users: try another node, or log in with a key"}
		}
	}
	if old := a.newest.Swap(t.version); old != t.version {
		if err := a.remember(t.version); err != nil {
			s.logger.Warn("cannot record in the data directory that clients must log in", "err", err)
		}
	}
	a.loaded.Store(&t)
	return &t, nil
}

// readUsers reads the last record of a partition. It is at offset last, unless a salvage has moved the end.
func (s *service) readUsers(partition uint32, last uint64) (*users.Table, error) {
	rec, lease, err := s.record(partition, last, unreserved)
	if e := (*wire.Error)(nil); errors.As(err, &e) && e.Code == wire.CodeRecordNotFound {
		end, failed := s.recordsEnd(partition, last)
		if failed != nil || end == 0 {
			return new(users.Table), failed
		}
		rec, lease, err = s.record(partition, end-1, unreserved)
	}
	if err != nil {
		return nil, err
	}
	defer lease.Release()
	return users.Parse(rec.Value)
}

// recordsEnd returns the offset after the last table of users before limit; 0 if there is none.
func (s *service) recordsEnd(partition uint32, limit uint64) (end uint64, err error) {
	for end < limit {
		batches, lease, err := s.log.ReadPartition(nil, partition, end, limit, searchBytes)
		if err != nil || len(batches) == 0 {
			return end, err
		}
		end = batches[len(batches)-1].Offset + 1
		lease.Release()
	}
	return end, nil
}

// remember writes LoginRequiredFile, and closes the data directory to the other users of the machine.
func (a *accounts) remember(version uint64) error {
	if info, err := os.Stat(a.dir); err == nil {
		_ = os.Chmod(a.dir, info.Mode()&^0o007) // a mounted volume may have another owner
	}
	f, err := os.Create(filepath.Join(a.dir, LoginRequiredFile))
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(f, version)
	return errors.Join(err, f.Sync(), f.Close(), vfs.OS{}.SyncDir(a.dir))
}

// withoutUsers reports whether the node has seen no users so far. It does not wait for the node to catch up, because
// operators need the status of a node that cannot.
func (s *service) withoutUsers() bool {
	_, _ = s.locateUsers() // sets loginRequired
	return !s.accounts.loginRequired.Load()
}

// unprotected reports whether other machines can use the server without a login.
func (s *service) unprotected() bool {
	return s.exposed && s.accounts.loaded.Load() != nil && !s.accounts.loginRequired.Load()
}

// changeUser answers a user change request.
func (c *session) changeUser(m wire.UserChangeRequest) error {
	_, t, err := c.user()
	if err == nil && !c.identity.isKey() {
		err = t.CheckAuthor(c.identity.sign(m))
	}
	if err == nil && c.identity.name == "" {
		err = &wire.Error{Code: wire.CodeUnauthenticated, Message: "there are no users yet: add the first one on a server's machine, with --key-file <data_dir>/" + AdminKeyFile}
	}
	if err != nil {
		return err
	}
	leave, err := c.enter(c.server.limits.changes)
	if err != nil {
		return err
	}
	defer leave()
	if err := c.server.changeUser(m, &c.identity); err != nil {
		return err
	}
	c.out = wire.UserChangeResponse{}.AppendTo(c.out)
	return nil
}

// changeUser makes a change on the leader, and returns when this node has it.
func (s *service) changeUser(m wire.UserChangeRequest, by *identity) error {
	m = by.sign(m)
	if !s.cluster.alone() && !s.keys.secrets.Load().strong {
		return &wire.Error{Code: wire.CodeInvalidUser, Message: errNoSecret.Error()}
	}
	err := s.checkLeader()
	if err == nil {
		err = s.appendUsers(m)
	} else if _, err = s.askLeader(by.name, err, m.AppendTo(nil), wire.TypeUserChangeResponse); err == nil {
		_, _ = s.node.Barrier(s.waits) // the change is committed even if this fails
	}
	if err != nil {
		return err
	}
	_, _ = s.users(catchUpWait) // writes LoginRequiredFile
	attrs := []any{"user", m.Name, "by", cmp.Or(m.By.Name, by.name)}
	if m.Grant.Right != 0 {
		attrs = append(attrs, "right", m.Grant.Right.String(), "on", m.Grant.Pattern)
	}
	s.logger.Info([...]string{"user added", "password changed", "user deleted", "right granted", "right revoked"}[m.Op-1], attrs...)
	return nil
}

// appendUsers appends the changed table, on the leader.
func (s *service) appendUsers(m wire.UserChangeRequest) error {
	s.accounts.changing.Lock()
	defer s.accounts.changing.Unlock()
	if _, err := s.node.Barrier(s.waits); err != nil {
		return errUnavailable
	}
	t, err := s.loadUsers()
	if err != nil {
		return err
	}
	table, err := t.Change(m)
	if err != nil {
		return err
	}
	to := core.Batch{Partition: t.partition, Conditional: true, EndOffset: max(t.version, 1) - 1}
	if t.version == 0 {
		if to.Partition, err = s.createInternalTopic(users.Topic); err != nil {
			return err
		}
	}
	body := batch.Append(nil, []storage.Record{{Key: []byte("users"), Value: table}}, time.Now().UnixMilli())
	to.Checksum = batch.Checksum(body)
	a := core.NewAppend([]core.Batch{to}, body)
	switch err = s.node.Append(s.aborted, &a); {
	case errors.Is(err, storage.ErrNotAtEnd):
		return &wire.Error{Code: wire.CodeOverloaded, Message: "the users have changed in the meantime: retry"}
	case err == nil && s.sync != storage.SyncAlways():
		return s.log.Sync() // or a crash could bring back a revoked right
	}
	return err
}

// listUsers answers a users request.
func (c *session) listUsers(wire.UsersRequest) error {
	u, _, err := c.user()
	if err != nil {
		return err
	}
	m := wire.UsersResponse{Users: []wire.User{u.User}}
	if u.Administrator() {
		t, err := c.server.users(catchUpWait)
		if err != nil {
			return err
		}
		m.Users = t.List()
	}
	c.out = m.AppendTo(c.out)
	return nil
}
