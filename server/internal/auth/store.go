package auth

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// AuthRequiredFile is a file in the data directory whose existence makes clients authenticate, even if the log
	// shows no users. The server writes it when it sees users. It holds the version of the user table in the log
	// ([Store.Version]) as a decimal number, or is empty.
	AuthRequiredFile = "login-required"
	// CatchUpWait is how long a request waits for a node that may not have the newest users. It is short, because each
	// request to a joining node waits this long, even one for its status. On a slow link, the node catches up in the
	// background.
	CatchUpWait = 200 * time.Millisecond
	// noUsersWait is how long a node may take to confirm that its cluster has no users. A follower needs two round
	// trips.
	noUsersWait = time.Second
	// brokenRetry is how long a node waits before it reads an invalid or incomplete table again.
	brokenRetry = 5 * time.Second
)

var (
	errUsersUnknown = errcode.New(errcode.Overloaded,
		"this node has not caught up with its cluster, so it cannot check permissions: retry, or try another node; "+
			"if the other nodes are lost, use a key (--key-file)")
	errUnreadable = errcode.New(errcode.Overloaded,
		"this node cannot read its users: try another node, or authenticate with a key")
	errNoSecret = errcode.New(errcode.InvalidUser,
		"a cluster with users needs a secret of at least %d characters, or any host could connect as a node: "+
			"restart all nodes with --cluster-secret-file", minSecretBytes)
)

// Store provides a node's current table of users, which it reads from the internal topic [wire.UsersTopic].
// Its methods may be called concurrently.
type Store struct {
	keys        *Keyring
	dir         string
	logger      *slog.Logger
	node        *replication.Node
	alone       func() bool
	topicReader *statelog.Follower
	passwords   *passwordCache

	authRequired     atomic.Bool   // is never reset
	requireAuthLater atomic.Bool   // see RequireAuthOnceJoined
	saving           sync.Mutex    // held while AuthRequiredFile is written
	savedVersion     atomic.Uint64 // the version in AuthRequiredFile
	cachedTable      atomic.Pointer[Table]
	// needsReadIndex means that this node has started as a joining node, and may not have the users yet. It is cleared
	// when a Raft ReadIndex request succeeds. Becoming a voter is not enough, because the entries that the node has
	// copied may not be readable yet.
	needsReadIndex atomic.Bool
	outdated       atomic.Bool // see Outdated; it is cleared like needsReadIndex

	// loading is held while records are read from the log, and guards the fields below.
	loading       sync.Mutex
	draft         *draft    // receives the records; it is kept after a failed read, because topicReader continues from there
	brokenVersion uint64    // the last version whose records were invalid or incomplete
	failedAt      time.Time // when a failed read was last logged
}

// NewStore returns a store that reads the users from the log of node. alone reports whether that is the only node of
// its cluster, and dir is its data directory. NewStore must be called before the node accepts connections from other
// nodes.
func NewStore(node *replication.Node, alone func() bool, dir string, keys *Keyring, logger *slog.Logger) *Store {
	s := &Store{keys: keys, dir: dir, logger: logger, node: node, alone: alone, passwords: newPasswordCache()}
	s.outdated.Store(!alone()) // the other nodes may have changed the users while this one was down
	// A joining node may be missing users, so it must catch up with the leader before it checks permissions.
	s.needsReadIndex.Store(s.joining(context.Background()))
	s.topicReader = statelog.NewFollower(node, wire.UsersTopic, func(r *storage.Record) error {
		return s.draft.apply(string(r.Key), r.Value)
	})
	// The file shows that this node has seen users before. Clients must then authenticate, even if the log has lost
	// them.
	if b, err := os.ReadFile(filepath.Join(dir, AuthRequiredFile)); !errors.Is(err, fs.ErrNotExist) {
		version, _ := strconv.ParseUint(strings.TrimSpace(string(b)), 10, 64) // the file may be empty
		s.savedVersion.Store(max(version, 1))
		s.makeDirPrivate() // the files may have been copied into a new directory
		s.authRequired.Store(true)
	}
	return s
}

// AuthRequired reports whether clients must authenticate, as they must once the node has seen any user. It does not
// wait for the node to catch up.
func (s *Store) AuthRequired() bool {
	if !s.authRequired.Load() {
		_, _ = s.version() // sets authRequired
	}
	return s.authRequired.Load()
}

// RequireAuth makes clients authenticate, even if the log shows no users.
func (s *Store) RequireAuth() { s.authRequired.Store(true) }

// RequireAuthOnceJoined is like RequireAuth, for a node with a strong cluster secret that waits to be added to a
// cluster. Until it has joined, such a node cannot authenticate users, and serves nothing but its status, which the
// command that adds the node needs. It must be called before the node accepts connections.
func (s *Store) RequireAuthOnceJoined() { s.requireAuthLater.Store(true) }

// Open reports whether the cluster is known to have no users, and is therefore open to anonymous clients.
func (s *Store) Open() bool { return s.cachedTable.Load() != nil && !s.authRequired.Load() }

// CheckSecret returns an error if the cluster requires authentication but has no strong cluster secret. Any host could
// then pose as a node, so other nodes must not be trusted with the log.
func (s *Store) CheckSecret() error {
	if s.authRequired.Load() {
		return s.keys.CheckStrong()
	}
	return nil
}

// Table returns the newest user table in this node's log. If that table may be stale, Table first waits up to timeout
// for the node to catch up with the leader. The error is an [errcode.Error].
func (s *Store) Table(ctx context.Context, timeout time.Duration) (*Table, error) {
	// A node that has joined a cluster must catch up once to get the users. Do that before looking at the cache,
	// because the node may have cached an empty table before it knew that there could be users.
	if s.needsReadIndex.Load() && s.mayHaveUsers() {
		if err := s.catchUp(ctx, timeout); err != nil {
			return nil, err
		}
	}
	version, err := s.version()
	if err != nil {
		return nil, err
	}
	cached := s.cachedTable.Load()
	if cached != nil && cached.version == version {
		return cached, nil
	}
	stillJoining := cached == nil && s.mayHaveUsers() && s.joining(ctx)
	// savedVersion is kept in a file outside the log, so a lower version means that the log has lost changes.
	if stillJoining || version < s.savedVersion.Load() {
		if err := s.catchUp(ctx, timeout); err != nil {
			return nil, err
		}
	}
	return s.load()
}

// catchUp waits up to timeout until this node has all committed changes of users. The error is an [errcode.Error].
func (s *Store) catchUp(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if _, err := s.node.ReadIndex(ctx); err != nil {
		return errUsersUnknown
	}
	s.Confirm()
	return nil
}

// Version returns a number that changes whenever the users in this node's log change. It is 0 while the node cannot
// read them.
func (s *Store) Version() uint64 {
	version, _ := s.version()
	return version
}

// version returns a number that changes with the user table in this node's log, and is 0 if the log has no such table.
// As soon as it finds a table, it makes authentication mandatory. It fails if the node's metadata is too incomplete to
// tell.
func (s *Store) version() (uint64, error) {
	if s.mayHaveUsers() && !s.node.Catalog().FullyLoaded() {
		return 0, errUsersUnknown
	}
	version, err := s.topicReader.Version()
	if version > 0 && !s.authRequired.Load() {
		s.authRequired.Store(true)
	}
	if err != nil {
		return 0, errUsersUnknown
	}
	return version, nil
}

// mayHaveUsers reports whether the cluster may have users that this node has not seen. A cluster with users needs a
// strong cluster secret, so a node without one can rule them out.
func (s *Store) mayHaveUsers() bool { return s.authRequired.Load() || s.keys.anyStrong() }

// joining reports whether the node may still be joining its cluster, so that its log may be incomplete.
func (s *Store) joining(ctx context.Context) bool {
	st, err := s.node.Status(ctx)
	// A standby never becomes a voter, so its role does not show whether it has ever caught up.
	return err != nil || st.Role == core.RoleWaiting || st.Role == core.RoleJoining || st.Role == core.RoleStandby
}

// load reads the newest user table from the log, and caches it. If there are users, it makes authentication mandatory,
// and records that in the data directory.
func (s *Store) load() (*Table, error) {
	t, isNew, err := s.updateCache()
	if isNew {
		s.saveVersion() // without s.loading, so that the requests of other clients do not wait for the disk
	}
	return t, err
}

// saveVersion records the version of the cached table in the data directory.
func (s *Store) saveVersion() {
	s.saving.Lock()
	defer s.saving.Unlock()
	version := s.cachedTable.Load().version
	if s.savedVersion.Swap(version) == version {
		return
	}
	if err := s.saveAuthRequired(version); err != nil {
		s.logger.Warn("cannot record in the data directory that clients must authenticate", "err", err)
	}
}

// updateCache returns the newest user table in the log, and reports whether it had to read it.
func (s *Store) updateCache() (t *Table, isNew bool, err error) {
	s.loading.Lock()
	defer s.loading.Unlock()
	version, err := s.version()
	if err != nil {
		return nil, false, err
	}
	if cached := s.cachedTable.Load(); cached != nil && cached.version == version {
		return cached, false, nil
	}
	failedRecently := time.Since(s.failedAt) < brokenRetry
	if failedRecently && version > 0 && version == s.brokenVersion {
		return nil, false, errUnreadable
	}
	t, err = s.readTable()
	if errors.Is(err, ErrFormat) {
		s.brokenVersion = version
		err = fmt.Errorf("%w: run zue-server rejoin or, if all nodes are affected, zue-server recover", err)
	}
	if err != nil {
		if !failedRecently {
			s.failedAt = time.Now()
			s.logger.Error("this node refuses all users, because it cannot read their table", "err", err)
		}
		return nil, false, errUnreadable
	}
	if t.version > 0 || s.requireAuthLater.Load() {
		s.authRequired.Store(true)
	}
	// Forget the cached passwords of deleted users.
	s.passwords.prune(t)
	s.cachedTable.Store(t)
	return t, true, nil
}

// readTable applies the topic's new records to the cached table, and returns the result if it is intact. The caller
// holds s.loading.
func (s *Store) readTable() (*Table, error) {
	if s.draft == nil {
		s.draft = cmp.Or(s.cachedTable.Load(), noUsers).edit()
	}
	rewound := false
	for {
		version, err := s.topicReader.CatchUp(context.Background())
		if err != nil {
			return nil, err
		}
		switch t := s.draft.Table; {
		case t.Intact():
			s.draft = nil
			t.version = version
			return t, nil
		case s.Version() > version:
			// Compaction may have removed a record during the read, in favour of one that is newer than version.
		case rewound:
			return nil, fmt.Errorf("%w: its records do not match their digest", ErrFormat)
		default:
			// Compaction may have removed a tombstone before this node saw it.
			rewound = true
			s.topicReader.Rewind()
			s.draft = noUsers.edit()
		}
	}
}

// makeDirPrivate removes world access from the data directory, because reading its files would bypass all permissions.
func (s *Store) makeDirPrivate() {
	if info, err := os.Stat(s.dir); err == nil {
		_ = os.Chmod(s.dir, info.Mode()&^0o007) // a mounted volume may have another owner
	}
}

// saveAuthRequired writes the user table's version to AuthRequiredFile, and removes world access from the data
// directory.
func (s *Store) saveAuthRequired(version uint64) error {
	s.makeDirPrivate()
	f, err := os.Create(filepath.Join(s.dir, AuthRequiredFile))
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(f, version)
	return errors.Join(err, f.Sync(), f.Close(), vfs.OS{}.SyncDir(s.dir))
}

// Change commits changes to users atomically. This node must be the leader, and must have created the topic
// with [TopicCreation]. It returns the table to which it has applied the changes. The error is an [errcode.Error], or
// comes from [statelog.Follower.Write].
func (s *Store) Change(ctx context.Context, changes []UserChange, author Identity) (before *Table, err error) {
	var level catalog.Level
	// The records are appended on condition that the log still has the version that they are based on.
	err = s.topicReader.Write(ctx, func() (version uint64, records []batch.Record, err error) {
		before, err = s.load()
		if err != nil {
			return 0, nil, err
		}
		level = s.node.Catalog().Level()
		records, err = before.Change(changes, author, level)
		return before.version, records, err
	})
	if err != nil {
		return nil, err
	}
	for _, q := range before.orphanedQuotas(level) {
		s.logger.Warn("deleted the quota of a user that does not exist",
			"entity", q.QuotaEntity.String(), "quota", string(q.Name), "value", q.Value)
	}
	// Before the change is acknowledged, write the file that keeps this node from forgetting it. If the table cannot be
	// read, the node refuses clients anyway.
	_, _, _ = s.updateCache()
	s.saveVersion()
	return before, nil
}

// DryRun reports whether [Store.Change] would change anything now, or else the error that it would return.
func (s *Store) DryRun(ctx context.Context, changes []UserChange, author Identity) (effective bool, err error) {
	if _, err := s.node.ReadIndex(ctx); err != nil {
		return false, err
	}
	t, err := s.load()
	if err != nil {
		return false, err
	}
	s.saveVersion() // as in Change, because the client may be retrying a change that was never acknowledged
	records, err := t.Change(changes, author, s.node.Catalog().Level())
	return len(records) > 0, err
}

// TopicCreation returns the request to create the topic with the users. A tombstone has the name of a deleted user, so
// the topic keeps none for readers: a node that misses one notices that by the digest.
func TopicCreation() catalog.Change {
	creation := statelog.Creation(wire.UsersTopic)
	noDelay := catalog.SettingValue{Setting: catalog.DeleteRetentionMillis, Value: "0"}
	creation.Settings = append(creation.Settings, noDelay)
	return creation
}
