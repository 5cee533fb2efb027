package offline

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/storage/vfs"
)

// millisecondLayout formats a time so that --until accepts it, with the millisecond precision that the log stores.
const millisecondLayout = "2006-01-02T15:04:05.000Z07:00"

func restoreCommand() *cobra.Command {
	var until, topic string
	var node uint16
	cmd, r := dirCommand("restore <backup> <data_dir>", "Make a new data directory from a backup",
		`restore builds the log of a new one-node cluster. <backup> is the location of a bucket, a directory that
"zue-client backup" has written, a tar archive, or a data directory that no server uses. It is not modified.
<data_dir> must not exist, or be empty; it may be a mount point. Only their owner and group can read the new files.

In a bucket or a directory with several backups, restore chooses the one that it needs. To choose one yourself,
append base/ and its name, as "zue-client backup list" prints it. After the promotion of a standby, the backup continues
in the folder cluster-<id> of the bucket. restore refuses the replaced cluster's backup, and names that folder.

The new cluster gets the newest users, passwords, permissions and tokens that <backup> has, even if its records are from
an earlier point, so that nothing that was revoked becomes valid again. After an intrusion, use --users restored.`,
		`  zue-server restore s3://backups/zue /var/lib/zue
  zue-server restore s3://backups/zue /var/lib/zue --until 2027-01-15T07:30:00Z
  zue-server restore /backups restored --before-deletion-of orders`,
		[]string{"backup", "data_dir"}, func(r *rebuilder, ctx context.Context, dirs []string) error {
			point, err := parsePoint(until, topic)
			if node > core.MaxNodeID {
				err = errors.Join(err, fmt.Errorf("--node-id %d: must be a number from 1 to %d", node, core.MaxNodeID))
			}
			if r.users != newestUsers && r.users != restoredUsers {
				err = errors.Join(err, fmt.Errorf("--users %q: must be %s or %s", r.users, newestUsers, restoredUsers))
			}
			for _, loss := range r.acceptLoss {
				if loss != lossOfRecords && loss != lossOfUsers {
					err = errors.Join(err,
						fmt.Errorf("--accept-loss %q: must be %s or %s", loss, lossOfRecords, lossOfUsers))
				}
			}
			if err != nil {
				return program.ValueError{Err: err}
			}
			// The log may contain credentials, so other accounts must not be able to read the new files.
			// The first call only serves to read the current mask.
			previousMask := syscall.Umask(0o077)
			syscall.Umask(previousMask | 0o007)
			return r.restore(ctx, dirs[0], dirs[1], point, core.NodeID(node))
		})
	cmd.Flags().StringVar(&until, "until", "",
		"restore only the records before this `point`: a global offset, a time such as 2027-01-15T07:30:00Z, "+
			"or 2h for two hours ago")
	cmd.Flags().StringVar(&topic, "before-deletion-of", "",
		"restore the log as it was just before this `topic` was last deleted")
	cmd.Flags().Uint16Var(&node, "node-id", 0,
		"`number` of the node in the new cluster (default that of the node that was backed up)")
	cmd.Flags().StringVar(&r.users, "users", newestUsers,
		"`which` users to keep: newest (the last ones in the backup) or restored (those of the restored point)")
	cmd.Flags().StringSliceVar(&r.acceptLoss, "accept-loss", nil,
		"continue despite these `losses`: records (the backup is missing some records of the restored point), "+
			"users (it is missing some changes to users)")
	r.addReplacedFlag(cmd)
	r.addHistoryFlag(cmd)
	return cmd
}

// parsePoint parses the values of --until and --before-deletion-of.
func parsePoint(until, topic string) (rebuild.Point, error) {
	switch {
	case until == "":
		return rebuild.Point{DeletionOf: topic}, nil
	case topic != "":
		return rebuild.Point{}, errors.New("--until and --before-deletion-of exclude each other: leave one out")
	}
	if offset, err := units.ParseInteger[uint64](until); err == nil {
		if offset == 0 {
			return rebuild.Point{}, fmt.Errorf("--until %q: must be a global offset above 0, or a time", until)
		}
		return rebuild.Point{BeforeGlobalOffset: offset}, nil
	}
	at, err := units.ParseTime(until, units.LocalZone())
	switch {
	case err != nil:
		return rebuild.Point{}, fmt.Errorf("--until %q: is not a global offset, and %w", until, err)
	case at.UnixMilli() <= 0:
		return rebuild.Point{}, fmt.Errorf("--until %q: must be after 1970", until)
	case at.After(time.Now()):
		return rebuild.Point{}, fmt.Errorf("--until %q: is in the future, because it is now %s; %s",
			until, time.Now().In(at.Location()).Format(time.RFC3339), omitUntil)
	}
	return rebuild.Point{Time: at}, nil
}

const omitUntil = "to restore everything, leave out --until"

// checkOffset refuses an offset in --until that is beyond the end of the log. It is a typing error or a time, and a
// restore of everything would include the mistake that the operator wants to undo.
func checkOffset(point rebuild.Point, endOffset uint64) error {
	if point.BeforeGlobalOffset <= endOffset {
		return nil
	}
	advice := omitUntil
	for unit, zeros := range map[string]string{"milliseconds": "", "seconds": "000"} { // at most one has 13 digits
		if at, err := units.ParseInstant(fmt.Sprint(point.BeforeGlobalOffset)+zeros, time.UTC); err == nil {
			advice = "if this is a time in " + unit + ", write --until " + at.Format(millisecondLayout)
		}
	}
	return fmt.Errorf("--until %d: nothing was restored, because the log ends earlier, before global offset %d; %s",
		point.BeforeGlobalOffset, endOffset, advice)
}

// restore implements "zue-server restore": it builds the data directory dir from the backup at source, up to the given
// point, and reports what may be missing. node is the value of --node-id.
func (r *rebuilder) restore(ctx context.Context, source, dir string, point rebuild.Point, node core.NodeID) error {
	// If an interrupted run had already built the new log, only finish that run. If it had not (ErrInterrupted), start
	// again.
	resumed, err := r.resume(dir)
	if resumed || err != nil && !errors.Is(err, rebuild.ErrInterrupted) {
		return err
	}
	if err := rebuild.CheckVacant(vfs.OS{}, dir); err != nil {
		return err
	}
	restore := r.restoreFiles
	if isRepository(source) {
		restore = r.restoreRepository
	}
	src, id, err := restore(ctx, source, dir, point, node)
	if err != nil {
		return err
	}
	for _, topic := range src.Importing() {
		fmt.Fprintf(r.out,
			"The topic %q is still being imported, and refuses other records. Continue its import, or abort it.\n",
			topic)
	}
	deleted, hasSuspended := rebuild.Overruled(src)
	if len(deleted) > 0 {
		fmt.Fprintf(r.out, "The restore makes %s final, such as that of %s. To get a deleted topic back, "+
			"restore with --before-deletion-of.\n", units.Count(len(deleted), "recent deletion"), deleted[0])
	}
	if hasSuspended {
		fmt.Fprintln(r.out, `The cluster's retention is suspended until you confirm it: see "zue-client config list".`)
	}
	reportPausedSchedules(r.out, src)
	if !point.Time.IsZero() {
		r.reportTime(src, point.Time)
	}
	if point.DeletionOf != "" {
		r.reportDeletion(src, point.DeletionOf)
	}
	which := "all"
	if len(r.result.AcceptedLoss)+len(src.ExpiredPartitions)+len(src.MaybeIncompleteTopics) > 0 {
		which = "the remaining"
	}
	fmt.Fprintf(r.out,
		"Done: %s has %s records before global offset %d, as the log of node %d of the new cluster %016x.\n",
		dir, which, src.End.Offset, id.Peer.Node(), id.Cluster)
	r.printNextSteps(dir)
	return nil
}

// restoreFiles builds the data directory dir from a tar archive or another data directory, up to point.
func (r *rebuilder) restoreFiles(
	ctx context.Context, source, dir string, point rebuild.Point, node core.NodeID,
) (*rebuild.Source, core.Identity, error) {
	src, err := r.openSource(ctx, source, rebuild.Options{Copy: true, Until: point})
	if err != nil {
		return nil, core.Identity{}, err
	}
	defer src.Close()
	if len(src.Damage) > 0 {
		return nil, core.Identity{}, fmt.Errorf("the backup is damaged: %w; use another backup", src.Damage[0])
	}
	if err := checkOffset(point, src.UncutEndOffset); err != nil {
		return nil, core.Identity{}, err
	}
	r.listTiered(ctx, src)
	r.findMissingBundles(ctx, src)
	r.printSource(src)
	if refusal, _ := cluster.ReadRefusal(source); refusal != nil && refusal.Promotion != nil {
		r.warn(fmt.Sprintf("a promoted standby has replaced this log's cluster with cluster %016x; this log still has "+
			"the users and permissions that were revoked since, and the folders cluster-* in its bucket belong to "+
			"the new cluster", refusal.Cluster))
	}
	if err := r.checkRecords(ctx, src, point); err != nil {
		return nil, core.Identity{}, err
	}
	if err := r.restoreUsers(ctx, src, nil); err != nil {
		return nil, core.Identity{}, err
	}
	src.NewNodeID = node
	id, err := r.build(src, func() (core.Identity, error) { return src.Install(ctx, dir) })
	return src, id, err
}

// checkRecords refuses a restore that may return fewer records than the log had at the restored point, unless the
// operator has accepted that. With --before-deletion-of, it counts the records of that topic, and only warns of gaps in
// the other topics.
func (r *rebuilder) checkRecords(ctx context.Context, src *rebuild.Source, point rebuild.Point) (err error) {
	if point.DeletionOf != "" {
		if r.undeletedRecords, err = src.CountRecords(ctx, point.DeletionOf); err != nil {
			return err
		}
	}
	for _, partition := range src.ExpiredPartitions {
		r.warn(partition + " may be missing records that a trim or retention has removed later")
	}
	for _, topic := range src.MaybeIncompleteTopics {
		loss := "may be missing records"
		if topic == point.DeletionOf {
			loss = "has only " + units.Count(r.undeletedRecords, "record")
		}
		r.warn(fmt.Sprintf("topic %q %s: its offsets have gaps, which its deletion has left, "+
			"unless they come from aborted transactions, compaction or an import", topic, loss))
	}
	incomplete := len(src.ExpiredPartitions) > 0 || len(src.MaybeIncompleteTopics) > 0
	if point.DeletionOf != "" {
		// The deletion may have removed the topic's objects. In other restores, absent objects are usually in a bucket
		// that has moved, and the new cluster fails the reads that need them.
		missesObjects := r.result.Tiered != nil && r.result.Tiered.Absent > 0
		incomplete = missesObjects || slices.Contains(src.MaybeIncompleteTopics, point.DeletionOf)
	}
	if !incomplete {
		return nil
	}
	if !slices.Contains(r.acceptLoss, lossOfRecords) {
		return fmt.Errorf("nothing was restored, because records may be missing, as the warnings above say: "+
			"use another backup, or add --accept-loss %s to get those that are left", lossOfRecords)
	}
	r.result.AcceptedLoss = append(r.result.AcceptedLoss, lossOfRecords)
	return nil
}

// untilReport is the part of the --json output that says how precisely a restored log ends at the time given in
// --until.
type untilReport struct {
	Exact bool `json:"exact"`
	// ClockTime is the server time at which the log ends. It is nil if the servers had not recorded their time in the
	// log, so that the timestamps of the records were used instead.
	ClockTime *time.Time `json:"clock_time,omitempty"`
	// Undecided is the first and last global offset of the records that were left out although they may have been
	// appended before the requested time.
	Undecided *[2]uint64 `json:"undecided,omitempty"`
}

// reportTime prints how precisely the restored log ends at the requested time, and adds the same to r.result.
func (r *rebuilder) reportTime(src *rebuild.Source, until time.Time) {
	// The leader writes its time into the log only at intervals, so some offsets may be on either side of until.
	undecided := src.MaybeBeforeTarget
	hasUndecided := undecided.End != undecided.First
	hasServerTime := !src.ClockTime.IsZero()
	report := &untilReport{Exact: hasServerTime && !hasUndecided}
	r.result.Until = report
	if !hasServerTime {
		fmt.Fprintln(r.out, "Not exact: the servers had not written the time into the log yet. "+
			"The end was chosen by comparing "+until.Format(millisecondLayout)+
			" with the timestamps that clients gave their records.")
	} else {
		report.ClockTime = &src.ClockTime
	}
	switch {
	case report.Exact:
		fmt.Fprintf(r.out,
			"Exact: of the records in the backup, the log has all that were appended until %s, and no later one.\n",
			until.Format(millisecondLayout))
	case hasServerTime:
		fmt.Fprintf(r.out, "Not exact: the log ends at %s, %s before %s.\n", src.ClockTime.Format(millisecondLayout),
			units.Duration(until.Sub(src.ClockTime)), until.Format(millisecondLayout))
	}
	if hasUndecided {
		report.Undecided = &[2]uint64{undecided.First, undecided.End - 1}
		fmt.Fprintf(r.out, "It does not include global offsets %d to %d, "+
			"which were appended shortly before or after that time. To include them, restore with --until %d.\n",
			undecided.First, undecided.End-1, undecided.End)
	}
}

// deletionReport is the part of the --json output that describes the topic restored with --before-deletion-of.
type deletionReport struct {
	Topic     string   `json:"topic"`
	Records   uint64   `json:"records"`
	Recreated bool     `json:"recreated"`
	Earlier   []uint64 `json:"earlier,omitempty"` // global offsets of the earlier deletions of a topic with this name
}

// reportDeletion describes the topic that --before-deletion-of has restored. If earlier or later topics had the same
// name, it also prints how to restore those.
func (r *rebuilder) reportDeletion(src *rebuild.Source, name string) {
	r.result.Deletion = &deletionReport{
		Topic:     name,
		Records:   r.undeletedRecords,
		Recreated: src.Recreated,
		Earlier:   src.EarlierDeletions,
	}
	fmt.Fprintf(r.out, "The log ends just before the deletion of topic %s, which has %s.\n",
		name, units.Count(r.undeletedRecords, "record"))
	if r.result.Tiered != nil && r.result.Tiered.Objects > 0 {
		fmt.Fprintln(r.out, "If the topic is tiered, that number counts each offset in the bucket as a record.")
	}
	for _, offset := range src.EarlierDeletions {
		fmt.Fprintf(r.out, "An earlier topic with this name was deleted at global offset %d. To get that one, "+
			"restore with --until %[1]d.\n", offset)
	}
	if src.Recreated {
		fmt.Fprintln(r.out,
			"The backup also has a later topic with this name. To get that one, restore without --before-deletion-of.")
	}
}

// reportPausedSchedules names the schedule topics that a new log has paused.
func reportPausedSchedules(out io.Writer, src *rebuild.Source) {
	for _, name := range rebuild.PausedSchedules(src) {
		fmt.Fprintf(out, "The scheduled records in %s wait, because some may have been appended or cancelled already. "+
			"Review them, and run \"zue-client topic alter %[1]s schedule.enable=true\".\n", name)
	}
}
