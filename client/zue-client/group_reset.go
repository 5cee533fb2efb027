package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

// resetOptions are the flags of "group reset". Exactly one of the first four is set.
type resetOptions struct {
	to, toGroup, toFile string
	shift               int64

	partitions            []int32 // nil: all
	dryRun, create, share bool

	fromFile kadm.Offsets // the content of toFile
}

func (a *app) resetGroupCommand() *cobra.Command {
	var o resetOptions
	cmd := a.admin(&cobra.Command{
		Use:     "reset <group> [<topic>...] {--to <place> | --shift <number> | --to-group <group> | --to-file <file>}",
		Aliases: []string{"seek"},
		Short:   "Let a group without members continue at another place",
		Long: `reset changes the offsets that <group> has committed, and prints the old and the new ones. The group must have no members.
Without <topic>, reset changes the topics in which the group has offsets, or those of the other group or the file.

It refuses an offset that a partition does not have. --shift and --to-group stop at the first offset and at the end.

The offset of a share group is its first one that is not done. After a reset, the group delivers all records from the new
offset on, also those that were done. It must have no locked records.`,
		Example: `  zue-client group reset billing orders --to earliest
  zue-client group reset billing --to 2h --dry-run
  zue-client group reset billing orders --partition 2 --to 500
  zue-client group reset billing --shift -100
  zue-client group reset billing-v2 --to-group billing --create`,
		Args: atLeast("group"),
		PreRunE: func(cmd *cobra.Command, _ []string) (err error) {
			if err = o.check(cmd); err == nil && o.toFile != "" {
				o.fromFile, err = a.readOffsets(cmd.Context(), o.toFile) // before --timeout begins
			}
			return err
		},
		ValidArgsFunction: func(cmd *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
			if len(args) == 0 {
				return a.groupNames().complete(cmd, nil, prefix)
			}
			return a.topicNames().complete(cmd, args[1:], prefix)
		},
	}, func(ctx context.Context, c *kadm.Client, args []string) error {
		return a.resetGroup(ctx, c, args[0], args[1:], o)
	})
	flags := cmd.Flags()
	flags.StringVar(&o.to, "to", "", "`place`: earliest, latest, an offset, a time such as 2026-01-05T10:00:00Z, or 2h for two hours ago")
	flags.Int64Var(&o.shift, "shift", 0, "move each committed offset by this `number`; a negative one goes back")
	flags.StringVar(&o.toGroup, "to-group", "", "take the offsets of this `group`")
	flags.StringVar(&o.toFile, "to-file", "", "take the offsets from this `file`, whose lines are: topic partition offset; - is standard input")
	flags.Int32SliceVarP(&o.partitions, "partition", "p", nil, "change only the partitions with these `numbers`, such as 2 or 0,3")
	flags.Lookup("partition").DefValue = "" // not shown in the help
	flags.BoolVar(&o.dryRun, "dry-run", false, "only print the offsets")
	flags.BoolVar(&o.create, "create", false, "create the group if it does not exist")
	flags.BoolVar(&o.share, "share", false, "with --create, create a share group")
	completeFlag(cmd, "to", words("earliest", "latest"))
	completeFlag(cmd, "to-group", a.groupNames())
	return cmd
}

func (o *resetOptions) check(cmd *cobra.Command) error {
	ways := slices.DeleteFunc([]string{"to", "shift", "to-group", "to-file"}, func(flag string) bool { return !cmd.Flags().Changed(flag) })
	if len(ways) != 1 || cmd.Flags().Lookup(ways[0]).Value.String() == "" {
		return program.Usagef("needs exactly one of --to, --shift, --to-group and --to-file")
	}
	if err := needs(cmd, "share", "create"); err != nil {
		return err
	}
	o.to = cmp.Or(map[string]string{"start": "earliest", "end": "latest"}[o.to], o.to) // rpk's words
	if _, isTime := o.toTime(); o.to == "" || o.to == "earliest" || o.to == "latest" || isTime {
		return nil
	}
	if _, err := strconv.ParseUint(o.to, 10, 63); err != nil {
		return program.Usagef("--to %q: must be earliest, latest, an offset, a time such as 2026-01-05T10:00:00Z, or a duration before now such as 2h", o.to)
	}
	return nil
}

// toTime returns the time of --to, if it is one.
func (o *resetOptions) toTime() (time.Time, bool) {
	t, err := units.ParseTime(o.to)
	return t, err == nil && o.to != "0" // which is also a duration
}

// resetOffset is a partition in the output of reset. Old is -1 if the group has committed no offset.
type resetOffset struct {
	Topic     string `json:"topic"`
	Partition int32  `json:"partition"`
	Old       int64  `json:"old"`
	New       int64  `json:"new"`
}

func (a *app) resetGroup(ctx context.Context, c *kadm.Client, group string, topics []string, o resetOptions) error {
	old, err := committedOffsets(ctx, c, group)
	if errors.Is(err, kerr.GroupIDNotFound) && !o.create {
		return fmt.Errorf("%w; --create creates it", explainGroup(group, err))
	} else if err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return explainGroup(group, err)
	}
	commit := commitOffsets
	switch exists := err == nil; {
	case !exists && o.share, exists && isShareGroup(ctx, c, group):
		commit = moveQueues
	case o.share:
		return fmt.Errorf("group %q exists, and is not a share group: delete it, or use another name", group)
	}
	given := old
	switch {
	case o.toGroup != "":
		if given, err = committedOffsets(ctx, c, o.toGroup); err != nil {
			return explainGroup(o.toGroup, err)
		}
	case o.toFile != "":
		given = o.fromFile
	}
	if len(topics) == 0 {
		topics = given.TopicsSet().Topics()
	}
	offsets, err := o.newOffsets(ctx, c, topics, given)
	if err != nil {
		return fmt.Errorf("nothing was changed: %w", err)
	}
	if err := checkReadable(ctx, c, offsets.TopicsSet().Topics()); err != nil {
		return fmt.Errorf("nothing was changed: %w", err)
	}
	if o.dryRun {
		return a.previewReset(ctx, c, group, old, offsets)
	}
	changed, err := commit(ctx, c, group, offsets)
	if len(changed) == 0 {
		return err
	}
	if err != nil {
		err = fmt.Errorf("changed only the offsets above: %w", err)
	}
	return cmp.Or(err, a.printReset(old, changed))
}

// checkReadable returns an error unless the user may read all topics. Kafka's protocol skips the forbidden topics of a commit and applies
// the others, which would leave a group half reset.
func checkReadable(ctx context.Context, c *kadm.Client, topics []string) error {
	metadata, err := c.Metadata(kadm.WithAuthorizedOps(ctx), topics...)
	if err != nil {
		return fmt.Errorf("check the permissions on the topics: %w", err)
	}
	for _, t := range metadata.Topics.Sorted() {
		if t.Err != nil {
			return fmt.Errorf("topic %q: %w", t.Topic, t.Err)
		}
		if !slices.Contains(t.AuthorizedOperations, kadm.OpRead) {
			return fmt.Errorf("the user may not read topic %q: %s", t.Topic, hintRights)
		}
	}
	return nil
}

// previewReset prints the result of --dry-run, and says if the group would refuse the reset.
func (a *app) previewReset(ctx context.Context, c *kadm.Client, group string, old, offsets kadm.Offsets) error {
	found, _ := probeGroup(ctx, c, group) // with --create, it may not exist
	if len(found.permitted) > 0 && !slices.Contains(found.permitted, kadm.OpRead) {
		return explainGroup(group, kerr.GroupAuthorizationFailed)
	}
	defer a.warn("dry run: nothing was changed")
	if found.hasMembers {
		a.warn("%v", explainGroup(group, kerr.NonEmptyGroup))
	}
	return a.printReset(old, offsets)
}

// commitOffsets returns the offsets that the server has accepted, and the first failure. The server judges each partition by itself.
func commitOffsets(ctx context.Context, c *kadm.Client, group string, offsets kadm.Offsets) (accepted kadm.Offsets, err error) {
	answers, err := c.CommitOffsets(ctx, group, offsets)
	for _, answer := range answers.Sorted() {
		if answer.Err == nil {
			accepted.Add(answer.Offset)
		} else if err == nil {
			err = fmt.Errorf("%s/%d: %w", answer.Topic, answer.Partition, answer.Err)
		}
	}
	if err != nil {
		return accepted, explainGroup(group, uncertain(err))
	}
	return accepted, nil
}

// printReset prints new offsets next to the old ones.
func (a *app) printReset(old, offsets kadm.Offsets) error {
	var t table
	var items []any
	t.add("topic\tpartition\told\tnew")
	for _, n := range offsets.Sorted() {
		item := resetOffset{n.Topic, n.Partition, -1, n.At}
		if before, ok := old.Lookup(n.Topic, n.Partition); ok {
			item.Old = before.At
		}
		items = append(items, item)
		t.add("%s\t%d\t%s\t%d", printable(n.Topic), n.Partition, offsetOrNone(item.Old), n.At)
	}
	return a.printList(t.String(), items)
}

// committedOffsets returns the offsets of a group, or kerr.GroupIDNotFound.
func committedOffsets(ctx context.Context, c *kadm.Client, group string) (kadm.Offsets, error) {
	if _, err := hasMembers(ctx, c, group); err != nil {
		return nil, err
	}
	if isShareGroup(ctx, c, group) {
		return queueStarts(ctx, c, group)
	}
	fetched, err := c.FetchOffsets(ctx, group)
	offsets := fetched.Offsets()
	offsets.DeleteFunc(func(o kadm.Offset) bool { return o.At < 0 })
	return offsets, cmp.Or(err, fetched.Error())
}

// newOffsets returns the offsets to commit in topics. given has the offsets of the other group or the file, or else the old ones.
func (o *resetOptions) newOffsets(ctx context.Context, c *kadm.Client, topics []string, given kadm.Offsets) (kadm.Offsets, error) {
	if len(topics) == 0 {
		return nil, errors.New("the user sees no offsets that say which topics to reset: name a topic")
	}
	starts, err := checkListed(c.ListStartOffsets(ctx, topics...))
	if err != nil {
		return nil, err
	}
	ends, err := checkListed(c.ListCommittedOffsets(ctx, topics...)) // the end of the log may be within a transaction
	if err != nil {
		return nil, err
	}
	wanted, err := o.wantedOffsets(ctx, c, given, starts, ends)
	if err != nil {
		return nil, err
	}
	var offsets kadm.Offsets
	for _, topic := range topics {
		for _, index := range o.partitions {
			if _, ok := ends.Lookup(topic, index); !ok {
				return nil, fmt.Errorf("topic %q has no partition %d", topic, index)
			}
		}
	}
	_, notAnOffset := strconv.ParseUint(o.to, 10, 63)
	for _, w := range wanted.Sorted() {
		if !slices.Contains(topics, w.Topic) || o.partitions != nil && !slices.Contains(o.partitions, w.Partition) {
			continue
		}
		start, _ := starts.Lookup(w.Topic, w.Partition)
		end, exists := ends.Lookup(w.Topic, w.Partition)
		within := max(start.At, min(w.At, end.At))
		if !exists {
			return nil, fmt.Errorf("topic %q has no partition %d", w.Topic, w.Partition)
		}
		if exact := notAnOffset == nil || o.toFile != ""; exact && w.At != within {
			return nil, fmt.Errorf("offset %d of %s/%d: must be between its first offset, %d, and its end, %d", w.At, w.Topic, w.Partition, start.At, end.At)
		}
		offsets.AddOffset(w.Topic, w.Partition, within, -1)
	}
	if len(offsets) == 0 {
		return nil, errors.New("there is no offset for these partitions to start from")
	}
	return offsets, nil
}

// wantedOffsets returns the offsets that the options ask for. They may be outside of their partitions.
func (o *resetOptions) wantedOffsets(ctx context.Context, c *kadm.Client, given, starts, ends kadm.Offsets) (wanted kadm.Offsets, err error) {
	switch at, isTime := o.toTime(); {
	case o.to == "earliest":
		return starts, nil
	case o.to == "latest":
		return ends, nil
	case isTime:
		roundedUp := at.Add(time.Millisecond - time.Nanosecond).UnixMilli()
		return checkListed(c.ListOffsetsAfterMilli(ctx, max(roundedUp, 0), ends.TopicsSet().Topics()...))
	case o.to != "":
		offset, err := strconv.ParseInt(o.to, 10, 64)
		ends.Each(func(p kadm.Offset) { wanted.AddOffset(p.Topic, p.Partition, offset, -1) })
		return wanted, err
	}
	given.Each(func(p kadm.Offset) { wanted.AddOffset(p.Topic, p.Partition, p.At+min(o.shift, math.MaxInt64-p.At), -1) })
	return wanted, nil
}

// checkListed returns listed offsets, or the first error with the name of its topic.
func checkListed(listed kadm.ListedOffsets, err error) (kadm.Offsets, error) {
	listed.Each(func(p kadm.ListedOffset) {
		switch {
		case err != nil || p.Err == nil:
		case errors.Is(p.Err, kerr.UnknownTopicOrPartition):
			err = fmt.Errorf("topic %q does not exist", p.Topic)
		default:
			err = fmt.Errorf("find the offsets of topic %q: %w", p.Topic, p.Err)
		}
	})
	return listed.Offsets(), err
}

// readOffsets reads the file of --to-file. Fields are separated by spaces, as for rpk, or by commas, as for kafka-consumer-groups.
func (a *app) readOffsets(ctx context.Context, path string) (offsets kadm.Offsets, err error) {
	var content []byte
	if path == "-" {
		content, err = io.ReadAll(program.Interruptible(ctx, a.stdin))
	} else {
		content, err = os.ReadFile(program.FromCaller(path))
	}
	if err != nil {
		return nil, fmt.Errorf("--to-file: %w", err)
	}
	for i, line := range strings.Split(string(content), "\n") {
		fields := strings.Fields(strings.ReplaceAll(line, ",", " "))
		if len(fields) == 0 {
			continue
		}
		invalid := fmt.Errorf("--to-file: line %d: must be a topic, a partition and an offset, such as: orders 0 500", i+1)
		if len(fields) != 3 {
			return nil, invalid
		}
		partition, badPartition := strconv.ParseUint(fields[1], 10, 31)
		offset, badOffset := strconv.ParseUint(fields[2], 10, 63)
		if badPartition != nil || badOffset != nil {
			return nil, invalid
		}
		if _, twice := offsets.Lookup(fields[0], int32(partition)); twice {
			return nil, fmt.Errorf("--to-file: line %d: %s/%d is given twice", i+1, fields[0], partition)
		}
		offsets.AddOffset(fields[0], int32(partition), int64(offset), -1)
	}
	return offsets, nil
}
