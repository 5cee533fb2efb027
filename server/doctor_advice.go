package server

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/paste"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// Diagnosis describes the state of a data directory, and what to do next. A word in angle brackets in one of its
// commands stands for a value that only the operator knows.
type Diagnosis struct {
	// State is a short name, such as "damaged log", and Details explain it in sentences.
	State   string   `json:"state"`
	Details []string `json:"details"`
	// Next is the next command, for a shell. It deletes nothing, whatever has happened to the other nodes.
	Next string `json:"next"`
	// Ready says that Next simply starts the server, and that this is right.
	Ready bool `json:"ready"`
	// Cases are later steps, and alternatives that depend on something that the directory cannot show.
	Cases []Case `json:"cases,omitempty"`
}

// Case is a command with the condition for running it.
type Case struct {
	When    string `json:"when"`
	Command string `json:"command"`
}

// diagnosis returns a diagnosis whose details are made from texts and errors.
func diagnosis(state, next string, details ...any) *Diagnosis {
	d := &Diagnosis{State: state, Next: next}
	for _, detail := range details {
		d.Details = append(d.Details, fmt.Sprint(detail))
	}
	return d
}

// or adds a case.
func (d *Diagnosis) or(when, command string) *Diagnosis {
	d.Cases = append(d.Cases, Case{when, command})
	return d
}

// advise chooses the diagnosis. The order of the cases is that of urgency.
func (e *examination) advise() (*Diagnosis, error) {
	o, dir := &e.m.opts, e.dir()
	err, unmounted := cmp.Or(e.openErr, e.refusal), vfs.CheckMounted(o.Dir)
	switch {
	case unmounted != nil:
		// The error of vfs.CheckMounted begins with the mount point.
		mountPoint, _, _ := strings.Cut(unmounted.Error(), " "+vfs.ErrNotMounted.Error())
		return e.thenAgain(diagnosis("not mounted", "mount "+paste.Quote(mountPoint), unmounted)), nil
	case errors.Is(err, catalog.ErrNewerFormat), errors.Is(err, storage.ErrVersion):
		return diagnosis("newer format", "zue-server version", err,
			"A newer version of Zue has written this directory. Install that version, and do not delete anything."), nil
	case errors.Is(err, rebuild.ErrInterrupted):
		return e.thenAgain(diagnosis("interrupted restore", e.restore(), err)), nil
	case errors.Is(err, errUnfinishedSwap):
		if err := e.m.checkProtections(); err != nil {
			return e.wrongOptions(err)
		}
		return e.ready("interrupted replacement", "A command has built a new log, and was interrupted while it "+
			"moved the files. The start finishes that."), nil
	case errors.Is(err, core.ErrBackup), errors.Is(err, errHoldsBackups):
		return diagnosis("backup", "zue-server restore "+dir+" "+paste.Quote(filepath.Clean(o.Dir)+"-restored"),
			"This is a backup, on which no server can run."), nil
	case errors.Is(err, ErrSuperseded):
		return e.superseded(err), nil
	case errors.Is(err, ErrDataDir) && e.contents.identity.Peer != 0:
		return diagnosis("another node's log", "zue-server doctor "+dir, err,
			"Check the directory and the node's number. Without flags, doctor describes the directory's own node."), nil
	case errors.Is(err, ErrDataDir):
		return diagnosis("library's log", "zue-server --data-dir "+dir, err), nil
	case errors.Is(err, core.ErrStateLost), errors.Is(err, core.ErrStateOutdated),
		err != nil && e.contents.stateDamaged:
		return e.lostState(err), nil
	case e.damage != nil && e.contents.isOnlyCopy():
		d := diagnosis("damaged log", "zue-server salvage "+dir, e.damage, "No other node has a copy of this log.")
		return e.rebuild(d), nil
	case e.damage == nil && e.openErr != nil:
		return nil, e.openErr
	case errors.Is(err, errNoParent), err == nil && !e.contents.hasEntries && !e.contents.identity.Member:
		return e.empty(), nil
	case e.refusal != nil:
		return e.wrongOptions(e.refusal)
	case e.role == core.RoleRemoved:
		id := strconv.Itoa(int(o.Self))
		return diagnosis("removed node", e.setAside()+" && "+e.start(), e.describeLog(),
			"The node was removed from its cluster. If you do not want it back, you can delete the directory.").
			or("Then add it again", "zue-client cluster add "+id+" "+e.address()+" --nodes <leader>"+e.clientTLS()), nil
	case o.Backup.Bucket == nil && e.lastBucket() != "" && !o.Server.NoBucket:
		return diagnosis("flags missing", e.doctor("bucket", e.lastBucket()),
			"The node has used a bucket. Without --bucket, it would have no backup and no tiered records.").
			or("If you want to end the backup", e.start("bucket", "none")), nil
	case e.needsBucket != "" && !o.Server.NoBucket:
		return diagnosis("flags missing", e.doctor("bucket", "<new_prefix>", "former-bucket", "<backup_location>"),
			e.needsBucket, "After a restore, the new cluster needs its own prefix, and reads from the old one."), nil
	case e.inCluster() && o.hasFile(AuthRequiredFile) && e.m.keys.CheckStrong() != nil:
		return diagnosis("flags missing", e.doctor("cluster-secret-file", "<file>"), e.m.keys.CheckStrong()), nil
	case e.bucketErr != nil || e.m.bucketProblem.Load() != nil:
		return e.unusableBucket(), nil
	}
	return e.startable(), nil
}

// startable describes a log with which the server should simply start.
func (e *examination) startable() *Diagnosis {
	switch {
	case e.openErr != nil:
		return e.ready("damaged log", e.damage, "Unless the node can correct the damage, it moves the log to the "+
			"subdirectory old, and copies the records from other nodes. Check the disk.")
	case e.damage != nil:
		return e.ready("damaged log", e.describeLog(), e.damage,
			"The node repairs the damage with the entries of other nodes. Check the disk.")
	case !e.contents.hasEntries && e.inCluster():
		return e.ready("empty", "The node knows its cluster, and copies the log from the other nodes.")
	case e.isLibrary:
		return e.ready("library's log", "The storage library has written this log. The start converts it, and keeps "+
			"the original in the subdirectory old. Your program must then append through the server.")
	case e.isPromoting:
		return e.ready("interrupted promotion", "The start finishes the promotion of this standby.")
	case e.tornBytes > 0:
		return e.ready("torn write", e.describeLog(), "The log ends with an incomplete write, as is usual after a "+
			"crash. The start saves its bytes in a file, and cuts them off: see docs/guides/cut-log.md.")
	case len(e.cutFiles) > 0:
		file := paste.Quote(e.cutFiles[0])
		return e.ready("cut log", e.describeLog(), "An earlier start has cut off the end of the log, and saved it.").
			or("To see the records that were cut off", "zuedump --records "+file).
			or("When you no longer need them", "zue-server dismiss-cut "+file)
	case e.Quick:
		return e.ready("can start", e.describeLog(), "Older records were not checked, because of --quick.")
	}
	return e.ready("healthy", e.describeLog())
}

// ready returns the advice to start the server, with what may then be necessary in a cluster.
func (e *examination) ready(state string, details ...any) *Diagnosis {
	d := diagnosis(state, e.start(), details...)
	d.Ready = true
	if !e.inCluster() {
		return d
	}
	d.Details = append(d.Details, "The directory cannot show whether the other nodes are alive, or have removed "+
		"this one. Starting is safe either way, because the node accepts no appends without a majority.")
	if e.role == core.RoleStandby {
		return d.or("If the voters' site is lost for good, start the node, and then run",
			e.client(fmt.Sprintf("cluster promote %d", e.m.opts.Self)))
	}
	const lost = "If a majority of the nodes is lost for good, run this instead, on the survivor with the most records"
	if e.contents.hasEntries {
		return d.or(lost, "zue-server recover "+e.dir()).
			or("If the directory comes from a snapshot or a copy, start without its log", e.setAside()+" && "+e.start())
	}
	for _, old := range slices.Backward(oldDirectories(e.m.opts.Dir)) {
		if strings.HasPrefix(filepath.Base(old), "damaged-") {
			return d.or(lost, "zue-server recover "+e.dir()+" --from "+paste.Quote(old))
		}
	}
	return d
}

// running describes a directory that another process has locked.
func (e *examination) running(err error) *Diagnosis {
	return diagnosis("in use", e.client("doctor"), err,
		"A server is running on this directory, or a command is rebuilding it. Ask the server, or stop it first.")
}

// empty describes a directory that has no log, or does not exist.
func (e *examination) empty() *Diagnosis {
	o, state := &e.m.opts, "empty"
	if _, err := os.Stat(o.Dir); err != nil {
		state = "missing"
	}
	if !o.bootstrapsAlone() {
		d := e.ready(state, "The directory has no log. The node waits for its cluster, and copies the log from it. "+
			"If you expected a log here, check first that the volume is mounted.")
		return d.or("If all nodes have lost their disks, run this instead, on one of them", e.restore())
	}
	return diagnosis(state, "df "+paste.Quote(nearestExisting(o.Dir)),
		"The directory has no log, and cannot show whether it ever had one. A server would start a new cluster "+
			"here, so check first that the path is right, and that its volume is mounted.").
		or("If this is a new server", "mkdir -p "+e.dir()+" && "+e.start()).
		or("If other nodes have the log", e.start("join", "<id>")).
		or("If only a backup is left", e.restore())
}

// superseded describes a log that conflicts with the history of its cluster.
func (e *examination) superseded(err error) *Diagnosis {
	saved, unreadable := cluster.ReadRefusal(e.m.opts.Dir)
	switch {
	case unreadable != nil:
		return diagnosis("superseded", e.setAside()+" && "+e.start(), err)
	case saved == nil:
		return e.thenAgain(diagnosis("superseded", e.start(), err,
			"So far, only the bucket says so. The start records it in the directory, and then refuses to serve."))
	}
	return diagnosis("superseded", "zue-server rejoin "+e.dir(), err).
		or("Then start the node", e.start(e.joinAs(saved.Node)...))
}

// lostState describes a log whose state file is missing, damaged or outdated.
func (e *examination) lostState(err error) *Diagnosis {
	const state, copied = "state file lost", "If the directory is a copy, copy all its files again instead."
	salvage := "zue-server salvage " + e.dir() + " --accept-loss consistency"
	knowsPeers := len(cluster.ReadSeen(e.m.opts.Dir).Peers) > 0 || len(e.m.opts.Conf.Nodes) > 1
	if knowsPeers && !e.contents.identity.Alone {
		return diagnosis(state, e.setAside()+" && "+e.start(e.joinAs(e.Member.Self)...), err, copied,
			"The node has belonged to a cluster, from which it can copy the log.").
			or("If no other node has the log, run this instead", salvage)
	}
	return e.rebuild(diagnosis(state, salvage, err, copied))
}

// rebuild completes a diagnosis that advises to salvage a single server's log. A bucket is the better source, because
// it has its own copy of the damaged entries.
func (e *examination) rebuild(d *Diagnosis) *Diagnosis {
	if e.lastBucket() != "" {
		d.or("If the bucket is lost or far behind, run this instead, which keeps all undamaged records", d.Next)
		d.Next = e.setAside() + " && zue-server restore " + paste.Quote(e.lastBucket()) + " " + e.dir()
	}
	return e.thenAgain(d)
}

// wrongOptions describes a directory that the server refuses with its present options.
func (e *examination) wrongOptions(err error) (*Diagnosis, error) {
	const missing, wrongBucket = "flags missing", "wrong bucket"
	switch {
	case errors.Is(err, ErrTLSRequired):
		flags := []string{"tls-cert", "<file>", "tls-key", "<file>"}
		if e.inCluster() {
			flags = append(flags, "tls-ca", "<file>")
		}
		return diagnosis(missing, e.doctor(flags...), err).or("If you want plain text", e.start("tls", "off")), nil
	case errors.Is(err, errLongBackups):
		return diagnosis(missing, e.doctor("bucket-keep", "<duration>"), err).
			or("If you want to delete the backups that are older than 7 days", e.start("bucket-keep", "7d")), nil
	case errors.Is(err, errUsedSSO):
		return diagnosis(missing, e.doctor("oidc-issuer", "<URL>", "oidc-audience", "<name>"), err), nil
	case !errors.As(err, new(optionsError)):
		return nil, err
	case e.usedOtherBucket():
		return diagnosis(wrongBucket, e.doctor("bucket", e.lastBucket()), err), nil
	case !errors.Is(err, repository.ErrForeign):
		return diagnosis("unusable bucket", "zue-server check-bucket "+paste.Quote(e.bucket()), err), nil
	case e.contents.hasEntries:
		return diagnosis(wrongBucket, e.start(e.newPrefix()...), err,
			"After restore, salvage or recover, the log belongs to a new cluster, which needs its own prefix."), nil
	}
	return e.thenAgain(diagnosis("empty, with a backup", e.restore(),
		"The directory has no log, but the bucket has a cluster's backup. Check first that the volume is mounted.").
		or("If other nodes have the log, run this instead", e.start("join", "<id>"))), nil
}

// unusableBucket describes a server that would start, but refuse its bucket, or not reach it.
func (e *examination) unusableBucket() *Diagnosis {
	problem := textOf(e.bucketErr)
	if atStart := e.m.bucketProblem.Load(); atStart != nil {
		problem = cmp.Or(problem, *atStart)
	}
	claimBucket := e.client("cluster claim-bucket")
	switch {
	case e.usedOtherBucket():
		return diagnosis("wrong bucket", e.doctor("bucket", e.lastBucket()), problem).
			or("If you are moving to the new bucket", e.start("former-bucket", e.lastBucket()))
	case errors.Is(e.bucketErr, claim.ErrBucketTakenOver) && !e.inCluster():
		d := diagnosis("rolled back", e.setAside()+" && "+e.restore(), e.describeLog(),
			"The bucket has another history of this log: the disk was rolled back, or a copy of it has run. "+
				"If that copy is still running, use it, and leave this directory alone.")
		return e.thenAgain(d.or("To continue with this log instead of the bucket's", e.start(e.newPrefix()...)).
			or("and, when the server is running", claimBucket))
	case errors.Is(e.bucketErr, claim.ErrConflict):
		return diagnosis("bucket conflict", e.start(), problem).or("Then, once that is settled", claimBucket)
	}
	return diagnosis("bucket unavailable", e.start(), problem,
		"Mount the bucket, or correct the credentials. Starting is safe, but nothing is backed up until then.").
		or("If the bucket is lost for good, start the server, and then run", claimBucket)
}

// thenAgain adds the advice to ask again after the next command.
func (e *examination) thenAgain(d *Diagnosis) *Diagnosis {
	return d.or("Afterwards, ask again", e.doctor())
}

// describeLog says whose log this is, and where it ends.
func (e *examination) describeLog() string {
	id, whose := e.contents.identity, "a single server"
	if e.inCluster() {
		whose = fmt.Sprintf("node %d", id.Peer.Node())
	}
	return fmt.Sprintf("This is the log of %s, in cluster %016x. It ends at global offset %d.",
		whose, id.Cluster, e.endOffset)
}

// inCluster reports whether the directory belongs to a node that depends on others.
func (e *examination) inCluster() bool {
	return e.contents.identity.Member && !e.contents.identity.Alone
}

func (e *examination) dir() string { return paste.Quote(e.m.opts.Dir) }

// address returns the address at which the node listens.
func (e *examination) address() string {
	return paste.Quote(cmp.Or(e.m.opts.Advertise, e.contents.address(), e.Address))
}

// bucket and lastBucket return the URL of the bucket in the options, and of the one that the node last used, or "".
func (e *examination) bucket() string {
	if b := e.m.opts.Backup.Bucket; b != nil {
		return paste.BucketURL(b.String())
	}
	return ""
}

func (e *examination) lastBucket() string { return paste.BucketURL(e.m.opts.lastBucket()) }

func (e *examination) usedOtherBucket() bool {
	return e.lastBucket() != "" && e.lastBucket() != e.bucket() && len(e.m.opts.Backup.FormerBuckets) == 0
}

// newPrefix returns the flags that move a log from its bucket to a new one.
func (e *examination) newPrefix() []string {
	return []string{"bucket", "<new_prefix>", "former-bucket", e.bucket()}
}

// joinAs returns the flag that keeps the node with this id from starting a new cluster, if it needs one.
func (e *examination) joinAs(id core.NodeID) []string {
	switch {
	case e.Member.Join || len(e.Member.Conf.Nodes) > 0:
		return nil
	case id == 0:
		return []string{"join", "<id>"}
	}
	return []string{"join", strconv.Itoa(int(id))}
}

// start returns the command that starts the server with further flags. For a node of a cluster, it also adds what the
// directory knows and the operator has left out.
func (e *examination) start(flags ...string) string {
	if e.inCluster() && !slices.Contains(flags, "join") {
		flags = append(e.joinAs(e.contents.identity.Peer.Node()), flags...)
	}
	if address := e.contents.address(); address != "" && !e.HasPort {
		flags = append(flags, "port", address[strings.LastIndex(address, ":")+1:])
	}
	return "zue-server " + e.Arguments(flags...)
}

func (e *examination) doctor(flags ...string) string {
	return "zue-server doctor " + e.Arguments(flags...)
}

// client returns a command of zue-client for this node, as its administrator.
func (e *examination) client(command string) string {
	return "zue-client " + command + " --nodes " + e.address() + e.clientTLS() +
		" --key-file " + paste.Quote(filepath.Join(e.m.opts.Dir, AdminKeyFile))
}

// clientTLS returns the flag that zue-client needs for the server's TLS, after a space, or "".
func (e *examination) clientTLS() string {
	switch o := &e.m.opts; {
	case o.TLS.CAFile != "":
		return " --tls-ca " + paste.Quote(o.TLS.CAFile)
	case o.TLS.CertFile != "" || o.hasFile(tlsRequiredFile):
		return " --tls-ca <file>"
	}
	return ""
}

// restore returns the command that restores a backup into the directory, which must have no log.
func (e *examination) restore() string {
	source := cmp.Or(paste.Quote(cmp.Or(e.bucket(), e.lastBucket())), "<backup_location>")
	return "zue-server restore " + source + " " + e.dir()
}

// setAside returns the command that moves the directory's files to a subdirectory. It also works on a mount point.
func (e *examination) setAside() string {
	dir := e.m.opts.Dir
	old := paste.Quote(rebuild.OldPath(vfs.OS{}, dir, "before", time.Now()))
	return fmt.Sprintf(`mkdir -p %s && find %s/ -maxdepth 1 -type f -exec mv {} %[1]s \;`, old, e.dir())
}
