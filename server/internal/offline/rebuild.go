package offline

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// rebuilder holds the flags and the state of the offline commands, such as verify, restore, recover and salvage. They
// read a backup or a stopped server's log, and most build a new log from it.
type rebuilder struct {
	out, stderr      io.Writer // with --json, out is standard error, too
	in               io.Reader
	yes, json        bool
	users, history   string                   // the values of --users and --history
	acceptLoss       []string                 // the values of --accept-loss
	schemasFrom      string                   // the value of --schemas-from
	replacedCluster  bool                     // the value of --replaced-cluster
	bytesRead        atomic.Int64             // for the progress bar
	sourceBytes      int64                    // size of the source log in bytes
	bucket           string                   // the old cluster's --bucket, if it is known
	missingBundles   []error                  // the bundles of direct topics that are not in that bucket
	tieredListings   []repository.TieredSizes // the tiered objects in that bucket, if it was listed
	undeletedRecords uint64                   // how many records of the topic in --before-deletion-of the new log has
	result           rebuildReport
	report           any // what --json prints; default: result
}

// rebuildReport is the result that restore, recover and salvage print with --json.
type rebuildReport struct {
	Dir          string        `json:"data_dir"`
	Changed      bool          `json:"changed"` // the command has modified Dir
	Warnings     []string      `json:"warnings,omitempty"`
	Tiered       *tieredReport `json:"tiered,omitempty"`        // the log's objects in tiered storage
	Users        *usersReport  `json:"users,omitempty"`         // which users the restored cluster has
	AcceptedLoss []string      `json:"accepted_loss,omitempty"` // the risks that --accept-loss has allowed
	*newLog                    // nil if this run has built none

	// Replaced is set if a promoted standby has replaced the cluster of the backup.
	Replaced *repository.Succession `json:"replaced,omitempty"`
}

// newLog is the part of the --json output that describes the log that restore, recover or salvage has built.
type newLog struct {
	Cluster   string               `json:"cluster"`
	Node      core.NodeID          `json:"node"`
	EndOffset uint64               `json:"end_offset"`
	OldDir    string               `json:"old_dir,omitempty"`
	Lost      [][2]uint64          `json:"lost,omitempty"`      // first and last global offsets
	LostFrom  *uint64              `json:"lost_from,omitempty"` // all records from this global offset on are lost
	Aborted   []abortedTransaction `json:"aborted_transactions,omitempty"`
	Until     *untilReport         `json:"until,omitempty"`    // how close the log's end is to the time of --until
	Deletion  *deletionReport      `json:"deletion,omitempty"` // the topic of --before-deletion-of
}

// abortedTransaction describes a transaction that was aborted when the log was rebuilt, for the --json output.
type abortedTransaction struct {
	ID       string   `json:"id,omitempty"` // the transactional id; empty if the record with it is lost
	Producer int64    `json:"producer_id"`
	From     []string `json:"from"` // its first record in each partition
}

// abortedIn returns the transactions that will be aborted when a new log is built from src.
func abortedIn(src *rebuild.Source) (all []abortedTransaction) {
	for _, t := range src.Aborted() {
		// The transactional id comes from the key of the record that began the transaction.
		aborted := abortedTransaction{ID: txn.IDOf(src.MarkerKey(t.Producer)), Producer: t.Producer, From: []string{}}
		for _, s := range t.Starts {
			from := fmt.Sprintf("%s, from offset %d", src.PartitionName(s.Partition), s.Offset)
			aborted.From = append(aborted.From, from)
		}
		all = append(all, aborted)
	}
	return all
}

// build calls writeLog, which builds a new log from src, while it shows a progress bar. On success, it reports the new
// log and the open transactions that had to be aborted.
func (r *rebuilder) build(src *rebuild.Source, writeLog func() (core.Identity, error)) (core.Identity, error) {
	aborted := abortedIn(src)
	r.bytesRead.Store(0)
	stopProgress := r.showProgress("writing", r.sourceBytes)
	id, err := writeLog()
	stopProgress()
	if err == nil {
		r.reportBuilt(src, id, aborted)
	}
	return id, err
}

// reportBuilt prints the transactions that were aborted in building a new log from src, and describes the new log in
// r.result.
func (r *rebuilder) reportBuilt(src *rebuild.Source, id core.Identity, aborted []abortedTransaction) {
	for _, t := range aborted {
		fmt.Fprintf(r.out, "Aborted the transaction %q of producer %d: %s.\n",
			t.ID, t.Producer, cmp.Or(strings.Join(t.From, "; "), "no records"))
	}
	if src.Transactional {
		fmt.Fprintln(r.out, "All transactional producers are fenced: restart their programs.")
	}
	log := &newLog{
		Cluster:   fmt.Sprintf("%016x", id.Cluster),
		Node:      id.Peer.Node(),
		EndOffset: src.End.Offset,
		LostFrom:  src.LostTailOffset,
		Aborted:   aborted,
	}
	for _, l := range src.Lost {
		log.Lost = append(log.Lost, [2]uint64{l.First, l.End - 1})
	}
	r.result.Changed = true
	r.result.newLog = log
}

// dirCommand returns a subcommand that works on directories, such as restore or verify, and the state that its flags
// and its run function share. argNames names the positional arguments. Each must be a directory, except that "backup"
// may also be a URL. The command has a --json flag.
func dirCommand(
	use, short, long, example string, argNames []string,
	run func(r *rebuilder, ctx context.Context, dirs []string) error,
) (*cobra.Command, *rebuilder) {
	r := &rebuilder{}
	cmd := &cobra.Command{
		Use: use, Short: short, Long: long, Example: example,
		Args: func(_ *cobra.Command, given []string) error { return program.CheckArgs(given, argNames...) },
		RunE: func(cmd *cobra.Command, given []string) error {
			r.out, r.stderr, r.in = cmd.OutOrStdout(), cmd.ErrOrStderr(), cmd.InOrStdin()
			if r.json {
				r.out = r.stderr
			}
			dirs, err := resolveDirs(given, argNames)
			if err != nil {
				return err
			}
			r.result.Dir = dirs[len(dirs)-1]
			r.report = &r.result
			err = run(r, location.WithPatience(cmd.Context(), program.Notifier(cmd)), dirs)
			// If verify has found damage (errProblems), the report is still printed.
			if r.json && (err == nil || errors.Is(err, errProblems)) {
				err = cmp.Or(json.NewEncoder(cmd.OutOrStdout()).Encode(r.report), err)
			}
			return explainRebuild(err)
		},
	}
	cmd.Flags().BoolVar(&r.json, "json", false, "print the result as JSON, and all other text to standard error")
	return cmd, r
}

// resolveDirs resolves a command's arguments against the user's working directory. Only the argument that is named
// "backup" may be a URL instead of a directory. It fails if the volume of a directory is not mounted.
func resolveDirs(args, argNames []string) ([]string, error) {
	dirs := slices.Clone(args)
	for i, arg := range args {
		if !location.IsURL(arg) {
			dirs[i] = filepath.Clean(program.FromCaller(arg))
			if err := vfs.CheckMounted(dirs[i]); err != nil {
				return nil, err
			}
		} else if argNames[i] != "backup" {
			return nil, program.Usagef("<%s>: must be a directory", argNames[i])
		}
	}
	return dirs, nil
}

func recoverCommand() *cobra.Command {
	var from string
	cmd, r := dirCommand("recover <data_dir>", "Continue with one node after a majority of the nodes is lost",
		`recover forms a new cluster from the log of one surviving node, which becomes its only member. Use it
only if a majority of the nodes has lost its disks for good. Choose the survivor with the latest records.

The old log is kept in <data_dir>/old.`, "  zue-server recover /var/lib/zue", []string{"data_dir"},
		func(r *rebuilder, ctx context.Context, dirs []string) error {
			if from == "" {
				return r.recover(ctx, dirs[0], dirs[0])
			}
			return r.recover(ctx, program.FromCaller(from), dirs[0])
		})
	cmd.Flags().StringVar(&from, "from", "",
		"take the log in this `directory`, such as a damaged one that the node has moved to <data_dir>/old")
	r.addConsentFlags(cmd)
	return cmd
}

// explainRebuild adds advice to err if the data directory is locked by a running server, or the disk is full.
func explainRebuild(err error) error {
	switch {
	case errors.Is(err, vfs.ErrLocked):
		return fmt.Errorf("%w: stop the server first", err)
	case storage.IsFull(err):
		return fmt.Errorf("%w: nothing is lost; free some space, and run the command again", err)
	}
	return err
}

// showProgress draws a progress bar of the bytes read, until stop is called.
func (r *rebuilder) showProgress(label string, totalBytes int64) (stop func()) {
	return progress.Start(r.stderr, label, "", totalBytes, r.bytesRead.Load)
}

// addProgress adds bytes to the progress bar.
func (r *rebuilder) addProgress(bytes int) { r.bytesRead.Add(int64(bytes)) }

// openSource scans the log in dir while it shows a progress bar, and returns it as the source for a new log or a
// verification.
func (r *rebuilder) openSource(ctx context.Context, dir string, o rebuild.Options) (*rebuild.Source, error) {
	fmt.Fprintf(r.out, "Reading %s ...\n", dir)
	r.sourceBytes = sizeOf(dir)
	// Remember the location of the cluster's bucket, which a server records in its data directory.
	name, _ := os.ReadFile(filepath.Join(dir, server.BucketFile)) // only a data directory has it
	r.bucket = string(name)
	o.Progress = r.addProgress
	stopProgress := r.showProgress("reading", readPasses(o.Until)*r.sourceBytes)
	src, err := rebuild.Open(ctx, dir, o)
	stopProgress()
	if err != nil {
		return nil, err
	}
	if src.Promoting() {
		return nil, errors.Join(fmt.Errorf("the promotion of this standby was interrupted: "+
			"start the server with %s, which finishes it", dir), src.Close())
	}
	// If the old cluster required authentication, the new one must too.
	if _, err := os.Stat(filepath.Join(dir, server.AuthRequiredFile)); err == nil {
		requireAuthentication(src)
	}
	return src, nil
}

// readPasses returns how many times rebuild.Open reads a log, to size the progress bar: once for the whole log, and
// three times if the log is to end at an earlier point.
func readPasses(until rebuild.Point) int64 {
	if until == (rebuild.Point{}) {
		return 1
	}
	return 3
}

// sizeOf returns the size of an archive, or of the files in a directory without its subdirectories. It ignores errors.
func sizeOf(path string) (size int64) {
	if info, err := os.Stat(path); err == nil && !info.IsDir() {
		return info.Size()
	}
	entries, _ := os.ReadDir(path)
	for _, e := range entries {
		if info, err := e.Info(); err == nil && !info.IsDir() {
			size += info.Size()
		}
	}
	return size
}

// namesItsNode reports whether a log says to which node it belongs. It does not if its state file is lost, or if no
// server has ever used it.
func namesItsNode(src *rebuild.Source) bool { return src.Peer != 0 }

// printSource prints to which node and cluster a log belongs, and which records it contains.
func (r *rebuilder) printSource(src *rebuild.Source) {
	whose := "a log of the storage library, or one without its state file"
	if namesItsNode(src) {
		whose = fmt.Sprintf("the log of node %d of cluster %016x", src.Peer.Node(), src.Cluster)
	}
	fmt.Fprintf(r.out, "Found %s.\n", whose)
	if src.End.Offset == src.First.Offset {
		fmt.Fprintln(r.out, "Its files have no records.")
	} else {
		fmt.Fprintf(r.out, "It has the global offsets %d to %d. Its newest record is from %s.\n",
			src.First.Offset, src.End.Offset-1, src.MaxTimestamp.Format(time.RFC3339))
	}
	r.printTiered(src)
}

// resume finishes the replacement of the log in dir, if an earlier command was interrupted after building the new log.
// It reports whether that was the case.
func (r *rebuilder) resume(dir string) (bool, error) {
	resumed, err := rebuild.Resume(vfs.OS{}, dir)
	if resumed && err == nil {
		r.result.Changed = true
		fmt.Fprintf(r.out, "An earlier run had built a new log, and was interrupted. This log is now in place; "+
			"nothing else was done.\n")
		r.printNextSteps(dir)
	}
	return resumed, err
}

// printNextSteps tells the operator what to check, and how to start a server with the new log in dir.
func (r *rebuilder) printNextSteps(dir string) {
	if _, err := os.Stat(filepath.Join(dir, server.AuthRequiredFile)); err == nil {
		fmt.Fprintln(r.out, `Changes of users that never reached the source are missing: `+
			`check "zue-client user list" and "zue-client token list".`)
		fmt.Fprintln(r.out, "The log does not have the server's flags: pass those for TLS again.")
	}
	if r.result.Tiered != nil || slices.Contains(r.result.AcceptedLoss, lossOfTiered) {
		r.printTieredNextSteps(dir)
		return
	}
	fmt.Fprintf(r.out, "Start the server with: zue-server <port> %s\n", dir)
}

// confirm asks the operator whether to continue, unless --yes was given. It returns nil only if the operator agrees.
func (r *rebuilder) confirm(ctx context.Context) error {
	if r.yes {
		return nil
	}
	if !progress.IsTerminal(r.in) {
		return program.ValueError{Err: errors.New("nothing was changed: confirm with --yes")}
	}
	fmt.Fprint(r.out, "Continue? [y/N] ")
	line, _ := bufio.NewReader(program.Interruptible(ctx, r.in)).ReadString('\n') // without an answer, it is no
	if a := strings.ToLower(strings.TrimSpace(line)); ctx.Err() == nil && (a == "y" || a == "yes") {
		return nil
	}
	return errors.New("nothing was changed")
}

// replace implements recover and salvage. After confirmation, it builds a new log from the one in sourceDir, and
// installs it in dir. The previous log moves to a subdirectory whose name begins with oldDirPrefix.
//
// explain is called first, with the path of that subdirectory, to print the consequences. If it returns false, replace
// changes nothing.
func (r *rebuilder) replace(
	ctx context.Context, sourceDir, dir, oldDirPrefix string,
	explain func(src *rebuild.Source, oldDir string) (proceed bool, err error),
) error {
	// If an earlier run was interrupted after building the new log, only finish that run.
	if resumed, err := r.resume(dir); resumed || err != nil {
		return err
	}
	// The result would have a new cluster id, so nothing could keep it from accepting appends beside the promoted one.
	if refusal, _ := cluster.ReadRefusal(dir); refusal != nil && refusal.Promotion != nil {
		return fmt.Errorf("nothing was changed: %w", cluster.CheckSuperseded(dir))
	}
	src, err := r.openSource(ctx, sourceDir, rebuild.Options{Salvage: true})
	if err != nil {
		return err
	}
	defer src.Close()
	r.printSource(src)
	old := rebuild.OldPath(vfs.OS{}, dir, oldDirPrefix, time.Now())
	if proceed, err := explain(src, old); !proceed || err != nil {
		return err
	}
	if err := r.checkLosses(ctx, src); err != nil {
		return err
	}
	if err := r.confirm(ctx); err != nil {
		return err
	}
	r.auditRebuild(src, "cluster recovered")
	id, err := r.build(src, func() (core.Identity, error) { return src.Replace(ctx, dir, old) })
	if err != nil {
		return err
	}
	r.result.OldDir = old
	reportPausedSchedules(r.out, src)
	if id.Member {
		fmt.Fprintf(r.out, "Done: %s has the log of node %d of the new cluster %016x.\n",
			dir, id.Peer.Node(), id.Cluster)
	} else {
		fmt.Fprintf(r.out, "Done: the storage library can use the log in %s again, or a server can take it over.\n",
			dir)
	}
	r.printNextSteps(dir)
	return nil
}

// recover implements "zue-server recover": it turns the log of a surviving node into the log of a new one-node cluster.
// It refuses if this node and those that are still running form a majority of the old cluster.
func (r *rebuilder) recover(ctx context.Context, from, dir string) error {
	return r.replace(ctx, from, dir, "before", func(src *rebuild.Source, old string) (proceed bool, err error) {
		switch {
		case src.Backup:
			return false, fmt.Errorf("%s is a backup: run \"zue-server restore %s <data_dir>\"", from, from)
		case !namesItsNode(src) && src.InconsistentFiles:
			return false, fmt.Errorf("without its state file, the log does not name the other nodes: "+
				"use another node's log, or run \"zue-server salvage %s\"", from)
		case !namesItsNode(src), src.Alone:
			return false, fmt.Errorf(
				"nothing to recover: no other node has belonged to this log. Start it with: zue-server <port> %s", dir)
		}
		// A standby deletes the log that it has kept as soon as the new one is complete, and as long.
		if kept := rebuild.Kept(vfs.OS{}, from, src.Cluster); kept.CommitIndex > 0 {
			return false, fmt.Errorf("this standby was copying the log again, and has kept a complete one: "+
				"start the node, and run \"zue-client cluster promote\", or add --from %s",
				rebuild.KeptPath(from, kept))
		}
		if len(src.Damage) > 0 {
			r.printDamage(src)
		}
		others := slices.DeleteFunc(slices.Clone(src.Voters), func(p core.PeerID) bool { return p == src.Peer })
		running := r.runningNodes(ctx, src, others)
		lostVoters := len(others) - len(running)
		if left := len(src.Voters) - lostVoters; left > len(src.Voters)/2 {
			return false, fmt.Errorf("nothing was changed, because nothing is lost: %d of %s are a majority, "+
				"and these still run: %s. Start this node again with %s",
				left, units.Count(len(src.Voters), "node"), formatNodes(running), dir)
		}
		fmt.Fprintf(r.out, `
Node %d becomes the only member of a new cluster.
- Records that only other nodes had are lost. This node cannot know how many. The others were: %s.
- Do not start these nodes again with their old data directories. If a majority of them can still run, stop here,
  and start them instead: then nothing is lost.
- The old log is kept in %s.
`, src.Peer.Node(), formatNodes(others), old)
		if src.Standby() {
			fmt.Fprintln(r.out, `- This node is a standby. If it can start, run "zue-client cluster promote" instead:
  after recover, the old nodes do not stop when they return, and the backup needs a new prefix.`)
		}
		return true, nil
	})
}

// runningNodes polls the given nodes, and returns those that are running and still have their data. It prints where
// their logs end. A node that requires TLS or authentication does not reveal its status, and is assumed to have its
// data.
func (r *rebuilder) runningNodes(
	ctx context.Context, src *rebuild.Source, nodes []core.PeerID,
) (running []core.PeerID) {
	fmt.Fprintln(r.out, "Asking the other nodes whether they still run ...")
	for _, n := range src.Nodes {
		i := slices.IndexFunc(nodes, func(p core.PeerID) bool { return p.Node() == n.ID })
		if i < 0 || n.Address == "" {
			continue
		}
		st, err := status(ctx, n.Address)
		e, refused := errors.AsType[*wire.Error](err)
		if refused && (e.Code == wire.CodeTLSRequired || e.Code == wire.CodeUnauthenticated) {
			running = append(running, nodes[i])
			fmt.Fprintf(r.out, "Node %d runs at %s, but does not report its status without TLS or authentication. "+
				"If it has lost its disk, stop it.\n", n.ID, n.Address)
		}
		sameCluster := err == nil && st.Cluster != nil && st.Cluster.ID == fmt.Sprintf("%016x", src.Cluster)
		// A node that has lost its data takes a new incarnation id, so an unchanged id shows that it still has its log.
		if sameCluster && st.Cluster.Incarnation == fmt.Sprintf("%012x", nodes[i].Incarnation()) {
			running = append(running, nodes[i])
			fmt.Fprintf(r.out, "Node %d runs at %s. It has all records before global offset %d.\n",
				n.ID, n.Address, st.EndOffset)
		}
	}
	return running
}

// status asks a server for its status. It waits at most 2 s.
func status(ctx context.Context, address string) (client.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	c, err := client.Dial(ctx, []string{address}, client.Options{})
	if err != nil {
		return client.Status{}, err
	}
	defer c.Close() // it always succeeds
	return c.Status(ctx)
}

func salvageCommand() *cobra.Command {
	cmd, r := dirCommand("salvage <data_dir>", "Keep the undamaged records of a single server's damaged log",
		`salvage makes a new log with all undamaged records of a damaged one. They keep their offsets. It lists the
records that are lost. Use it for a single server; a node of a cluster gets its records from the other nodes.

The damaged log is kept in <data_dir>/old.`,
		"  zue-server salvage /var/lib/zue", []string{"data_dir"}, (*rebuilder).salvage)
	r.addConsentFlags(cmd)
	return cmd
}

// salvage implements "zue-server salvage": it replaces a single server's damaged log with one that has all undamaged
// records.
func (r *rebuilder) salvage(ctx context.Context, dirs []string) error {
	dir := dirs[0]
	return r.replace(ctx, dir, dir, "damaged", func(src *rebuild.Source, old string) (proceed bool, err error) {
		switch {
		case len(src.Damage) == 0:
			fmt.Fprintln(r.out, "Nothing is damaged, and nothing was changed.")
			return false, nil
		case src.Backup:
			return false, fmt.Errorf("%s is a backup: use another backup", dir)
		case namesItsNode(src) && !src.Alone:
			return false, fmt.Errorf("other nodes have copies of this log: start the node, "+
				"and it gets its records from them. If a majority of the nodes is lost, "+
				"run \"zue-server recover %s\", which also salvages", dir)
		}
		r.printDamage(src)
		fmt.Fprintf(r.out, "\nThe new log has all other records, at the same offsets. The damaged log is kept in %s.\n",
			old)
		return true, nil
	})
}

// formatNodes returns the ids of nodes as text, such as "2, 3".
func formatNodes(nodes []core.PeerID) string {
	text := make([]string, len(nodes))
	for i, n := range nodes {
		text[i] = strconv.Itoa(int(n.Node()))
	}
	return strings.Join(text, ", ")
}
