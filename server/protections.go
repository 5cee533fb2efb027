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

	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/oidc"
	"github.com/zue-log/zue/storage/vfs"
)

// This file keeps a server from serving after an accident at its start: a volume that is not mounted, flags that were
// lost, or a disk that was rolled back.

const (
	// tlsRequiredFile is an empty file in the data directory of a server that required TLS at its last start.
	tlsRequiredFile = "tls-required"
	// verdictPoll is how often a starting server looks whether its bucket has been compared with its log.
	verdictPoll = 5 * time.Millisecond
)

// ErrTLSRequired is wrapped by the error of a member that required TLS at its last start, and now has no certificate,
// unless MemberOptions.NoTLS is set.
var ErrTLSRequired = errors.New("the server required TLS at its last start")

// checkVolume returns an error if the volume of the data directory seems to be missing. The server would otherwise
// start with an empty log and without users, on another disk.
func (o *MemberOptions) checkVolume() error {
	if err := vfs.CheckMounted(o.Dir); err != nil {
		return fmt.Errorf("data directory %s: %w", o.Dir, err)
	}
	// Not every volume is in fstab. An empty node of a cluster is safe anyway, because it asks the other nodes.
	parent := filepath.Dir(filepath.Clean(o.Dir))
	if _, err := os.Stat(parent); errors.Is(err, fs.ErrNotExist) && o.bootstrapsAlone() && o.listensBeyondLoopback() {
		return fmt.Errorf("data directory %s: %s does not exist: mount its volume or, for a new server, create it",
			o.Dir, parent)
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

// checkProtections returns an error if the server would be more open than at its last start, although no option says
// so. Without its other security options, such as the CA of client certificates, a server only refuses more.
func (o *MemberOptions) checkProtections() error {
	if o.hasFile(tlsRequiredFile) && o.TLS.CertFile == "" && !o.NoTLS {
		return fmt.Errorf("%w: add --tls-cert and --tls-key again, or allow plain text with --tls off", ErrTLSRequired)
	}
	requiresAuth := o.Server.OIDC.Issuer != "" || o.Setup.Admin != "" || o.hasFile(AuthRequiredFile)
	if o.hasFile(oidc.KeysFile) && !requiresAuth {
		return fmt.Errorf("the server has used single sign-on, and has no other users: "+
			"add --oidc-issuer and its flags again, or delete %s to serve clients without authentication",
			filepath.Join(o.Dir, oidc.KeysFile))
	}
	return nil
}

// hasFile reports whether the data directory has a file.
func (o *MemberOptions) hasFile(name string) bool {
	_, err := os.Stat(filepath.Join(o.Dir, name))
	return err == nil
}

// saveTLSMode creates or removes tlsRequiredFile. The log must be open, because its lock protects the directory. A
// failure is only logged, because a server with a full disk must start.
func (m *Member) saveTLSMode() {
	_, required := m.keys.Accepting()
	if required == m.opts.hasFile(tlsRequiredFile) {
		return
	}
	var err error
	path := filepath.Join(m.opts.Dir, tlsRequiredFile)
	if required {
		err = rebuild.CreateMarker(vfs.OS{}, path)
	} else {
		err = os.Remove(path)
	}
	if err = errors.Join(err, vfs.OS{}.SyncDir(m.opts.Dir)); err != nil {
		m.logger.Warn("cannot record in the data directory whether TLS is required", "err", err)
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
