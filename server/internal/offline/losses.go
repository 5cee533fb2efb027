package offline

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/paste"
)

// The values of --accept-loss, with which the operator accepts an incomplete restore, or lets recover or salvage lose
// more than the damaged records. --yes alone does not accept these losses.
const (
	lossOfRecords     = "records"     // records that the log had at the point of a restore
	lossOfTiered      = "tiered"      // the list of the tiered objects in the bucket
	lossOfUsers       = "users"       // the latest changes to users
	lossOfSchemas     = "schemas"     // parts of the schema registry
	lossOfConsistency = "consistency" // the files are from a running server, or from a node that was catching up
)

// addConsentFlags adds --yes, --accept-loss and --schemas-from to a command that replaces a log.
func (r *rebuilder) addConsentFlags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&r.yes, "yes", false, "do not ask for confirmation")
	cmd.Flags().StringSliceVar(&r.acceptLoss, "accept-loss", nil,
		"continue despite these `losses`: tiered (the list of tiered objects), users (the latest changes to users), "+
			"schemas (parts of the schema registry), "+
			"consistency (the files are from a running server, or from a node that was catching up)")
	cmd.Flags().StringVar(&r.schemasFrom, "schemas-from", "",
		"take the schemas from this `topic`, if the schema registry's topic has lost its name")
	cmd.PreRunE = func(*cobra.Command, []string) error {
		for _, loss := range r.acceptLoss {
			if loss != lossOfTiered && loss != lossOfUsers && loss != lossOfSchemas && loss != lossOfConsistency {
				return program.Usagef("--accept-loss %q: must be %s, %s, %s or %s",
					loss, lossOfTiered, lossOfUsers, lossOfSchemas, lossOfConsistency)
			}
		}
		return nil
	}
}

// checkLosses keeps recover and salvage from silently losing more than the damaged records. A log rebuilt from src may
// also lose track of records in tiered storage, or bring back revoked credentials or deleted records. checkLosses
// prints advice, and returns an error unless the operator has accepted each such risk with --accept-loss.
func (r *rebuilder) checkLosses(ctx context.Context, src *rebuild.Source) error {
	usersLost, err := r.salvageUsers(ctx, src)
	if err != nil {
		return err
	}
	schemasLost, err := r.salvageSchemas(ctx, src)
	if err != nil {
		return err
	}
	if src.UnknownObjects || len(src.Damage) > 0 && r.bucket != "" {
		fmt.Fprintf(r.out, `
A restore from the bucket is probably the better way, because the bucket has its own copy of each entry that was uploaded:
  zue-server restore %s <new data_dir>
It changes neither the bucket nor this log. If it ends at a lower global offset than this log, only this log has the later records.
`, cmp.Or(paste.Quote(backupURL(ctx, r.bucket, src.Cluster)), "<bucket>"))
	}
	var losses, effects []string
	if src.UnknownObjects {
		losses = append(losses, lossOfTiered)
		effects = append(effects, "abandon tiered records that are intact in the bucket")
	}
	if usersLost {
		losses = append(losses, lossOfUsers)
		effects = append(effects, "undo changes of users")
	}
	if schemasLost {
		losses = append(losses, lossOfSchemas)
		effects = append(effects, "be missing the schemas of intact records")
	}
	if src.InconsistentFiles || src.CatchingUp {
		losses = append(losses, lossOfConsistency)
	}
	if src.CatchingUp {
		effects = append(effects, "be missing users and keys of compacted topics (this node was still catching up)")
	}
	if src.InconsistentFiles {
		effects = append(effects, "bring back deleted keys, deleted users and aborted records")
	}
	if slices.ContainsFunc(losses, func(loss string) bool { return !slices.Contains(r.acceptLoss, loss) }) {
		return fmt.Errorf(
			"nothing was changed, because the new log may %s: restore a backup instead, or add --accept-loss %s",
			strings.Join(effects, " and "), strings.Join(losses, ","))
	}
	r.result.AcceptedLoss = losses
	return nil
}

// printDamage prints the damage found in src, the records that are lost, and the other consequences.
func (r *rebuilder) printDamage(src *rebuild.Source) {
	fmt.Fprintln(r.out, "\nDamage:")
	for _, d := range src.Damage {
		fmt.Fprintf(r.out, "- %v\n", d)
	}
	fmt.Fprintln(r.out, "\nLost records:")
	for _, l := range src.Lost {
		fmt.Fprintf(r.out, "- global offsets %d to %d\n", l.First, l.End-1)
	}
	if src.LostTailOffset != nil {
		fmt.Fprintf(r.out,
			"- all records from global offset %d on. Their number is unknown, so new records get much higher offsets\n",
			*src.LostTailOffset)
	}
	switch {
	case src.UnknownObjects:
		fmt.Fprintln(r.out, "- all tiered records whose objects were listed only in the damaged entries, "+
			"although the bucket still has these objects")
	case src.InconsistentFiles:
		fmt.Fprintln(r.out, "- if the files were copied from a running server: any that it overwrote, "+
			"tiered or removed in the meantime")
	case len(src.Lost) > 0 || src.LostTailOffset != nil || len(src.Holes) > 0: // listed separately
	case src.UnknownChanges:
		fmt.Fprintln(r.out,
			"- the damaged entries had no records themselves, but they may have decided which records are kept")
	default:
		fmt.Fprintln(r.out, "- none")
	}
	for _, h := range src.Holes {
		fmt.Fprintf(r.out, "- of them, %s: offsets %d to %d\n", src.PartitionName(h.Partition), h.First, h.End-1)
	}
	if src.UnknownChanges {
		fmt.Fprintln(r.out)
		r.warn("changes of topics may be lost. Deleted topics and trimmed records can come back, and an earlier, " +
			"shorter retention can apply again " +
			"and remove records. Start the server with --clean-interval 24h at first, " +
			"and check the topics and their settings")
	}
	if src.InconsistentFiles && !namesItsNode(src) {
		fmt.Fprintln(r.out)
		r.warn("without its state file, the log does not say whether it belongs to a cluster. " +
			"If other nodes have it, stop here, and join them with an " +
			"empty directory: this node would become node 1 of a second cluster, " +
			"and accept records that the others never get")
	}
	if src.UnknownOutcomes {
		fmt.Fprintln(r.out, "\nThe list of aborted transactions is lost. "+
			"Old aborted records that were not removed yet will count as committed.")
	}
	if topics := src.Importing(); len(topics) > 0 {
		fmt.Fprintf(r.out, "\nThese topics are still being imported, and may be missing records of their source: "+
			"%s. Abort their imports, and begin again.\n",
			strings.Join(topics, ", "))
	}
	if len(src.PlaceholderTopics) > 0 {
		fmt.Fprintf(r.out, "\nThe names of some topics are lost. They get new ones: %s.\n",
			strings.Join(src.PlaceholderTopics, ", "))
	}
}
