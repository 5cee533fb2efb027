package server

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/oidc"
	"github.com/zue-log/zue/storage/vfs"
)

// This file keeps a server from serving after an accident at its start: a volume that is not mounted, flags that were
// lost, or a disk that was rolled back.

const (
	// tlsRequiredFile is an empty file in the data directory of a server that required TLS at its last start.
	tlsRequiredFile = "tls-required"
	// longBackupsFile is an empty file in the data directory of a server that kept its backups for longer than the
	// default at its last start with a bucket.
	longBackupsFile = "keeps-backups-longer"
	// verdictPoll is how often a starting server looks whether its bucket has been compared with its log.
	verdictPoll = 5 * time.Millisecond
)

// ErrTLSRequired is wrapped by the error of a member that required TLS at its last start, and now has no certificate,
// unless TLSOptions.Off is set.
var ErrTLSRequired = errors.New("the server required TLS at its last start")

var (
	errNoParent    = errors.New("does not exist: mount its volume or, for a new server, create it")
	errLongBackups = errors.New("the server kept its backups for more than 7 days at its last start: " +
		"add --bucket-keep again, or pass --bucket-keep 7d to delete the older backups")
	errUsedSSO = errors.New("the server has used single sign-on, and has no other users")
)

// checkVolume returns an error if the volume of the data directory seems to be missing. The server would otherwise
// start with an empty log and without users, on another disk.
func (o *MemberOptions) checkVolume() error {
	if err := vfs.CheckMounted(o.Dir); err != nil {
		return fmt.Errorf("data directory %s: %w", o.Dir, err)
	}
	// Not every volume is in fstab. An empty node of a cluster is safe anyway, because it asks the other nodes.
	parent := filepath.Dir(filepath.Clean(o.Dir))
	if _, err := os.Stat(parent); errors.Is(err, fs.ErrNotExist) && o.bootstrapsAlone() && o.listensBeyondLoopback() {
		return fmt.Errorf("data directory %s: %s %w", o.Dir, parent, errNoParent)
	}
	return nil
}

// listensBeyondLoopback reports whether other machines can connect to the member.
func (o *MemberOptions) listensBeyondLoopback() bool {
	return slices.ContainsFunc(o.listeners(), func(l Listener) bool {
		address, ok := l.Addr().(*net.TCPAddr)
		return !ok || !address.IP.IsLoopback()
	})
}

// checkProtections returns an error if the server would be more open than at its last start, or would delete more,
// although no option says so. Without its other security options, such as the CA of client certificates, a server only
// refuses more.
func (m *Member) checkProtections() error {
	o := &m.opts
	if o.hasFile(longBackupsFile) && o.Backup.Bucket != nil && m.hasDefaultBackupKeep {
		return errLongBackups
	}
	if o.hasFile(tlsRequiredFile) && o.TLS.CertFile == "" && !o.TLS.Off {
		return fmt.Errorf("%w: add --tls-cert and --tls-key again, or allow plain text with --tls off", ErrTLSRequired)
	}
	requiresAuth := o.Server.OIDC.Issuer != "" || o.Setup.Admin != "" || o.hasFile(AuthRequiredFile)
	if o.hasFile(oidc.KeysFile) && !requiresAuth {
		return fmt.Errorf(
			"%w: add --oidc-issuer and its flags again, or delete %s to serve clients without authentication",
			errUsedSSO, filepath.Join(o.Dir, oidc.KeysFile))
	}
	return nil
}

// hasFile reports whether the data directory has a file.
func (o *MemberOptions) hasFile(name string) bool {
	_, err := os.Stat(filepath.Join(o.Dir, name))
	return err == nil
}

// saveProtections records what checkProtections needs at the next start. The log must be open, because its lock
// protects the directory.
func (m *Member) saveProtections() {
	_, required := m.keys.Accepting()
	m.setMarker(tlsRequiredFile, required)
}

// saveBackupProtection records whether the backups depend on the flag --bucket-keep. They do not while the log has a
// value for it, so the flag can then be removed.
func (in *instance) saveBackupProtection() {
	m, topics := in.member, in.node.Catalog()
	if b := &m.opts.Backup; b.Bucket != nil {
		isStored := topics.Config().Overrides(catalog.BucketKeep)
		m.setMarker(longBackupsFile, b.BackupRetention > replication.DefaultBackupKeep && !isStored)
	}
}

// setMarker creates or removes an empty file in the data directory. A failure is only logged, because a server with a
// full disk must start.
func (m *Member) setMarker(name string, wanted bool) {
	if wanted == m.opts.hasFile(name) {
		return
	}
	var err error
	path := filepath.Join(m.opts.Dir, name)
	if wanted {
		err = rebuild.CreateMarker(vfs.OS{}, path)
	} else {
		err = os.Remove(path)
	}
	err = errors.Join(err, vfs.OS{}.SyncDir(m.opts.Dir))
	if err != nil {
		m.logger.Warn("cannot record a protection in the data directory", "file", name, "err", err)
	}
}

// awaitBucketVerdict holds back the first client of a single server until the uploader has compared the bucket with the
// log, which reveals a disk that was rolled back: see [auth.Store.CheckNotRolledBack]. It gives up if the bucket is
// down or slow, because an outage of the bucket must not become one of the server.
func (in *instance) awaitBucketVerdict() {
	isFirstInstance := in.member.instance() == nil // a later one has just been promoted
	if !in.node.HasBucket() || !isFirstInstance || in.member.bucketProblem.Load() != nil {
		return
	}
	for deadline := time.Now().Add(bucketCheckTimeout); time.Now().Before(deadline); time.Sleep(verdictPoll) {
		state, st := in.node.Catalog().BucketState(), in.node.BackupStatus()
		claimed := state.Term == in.node.Term()        // each start begins a term
		refused := st.NeedsOperator && st.Failures > 0 // without a failure, it is a finding of an earlier run
		if claimed || refused || !st.Leading {
			return
		}
	}
}
