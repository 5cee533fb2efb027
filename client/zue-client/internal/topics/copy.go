package topics

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/internal/importer"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/batch"
)

// copyOptions are the flags of "topic copy".
type copyOptions struct {
	from, as        string
	groups          bool
	skipGroups      []string
	allowExpired    bool
	skipSchemas     bool
	allowIncomplete bool
}

func (a *app) copyTopicCommand() *cobra.Command {
	var o copyOptions
	cmd := &cobra.Command{
		Use:   "copy <name> --from <host:port>",
		Short: "Copy a topic from another server",
		Long: `copy copies the topic <name> from another Zue server, with its current partitions, settings and records.
You must be an administrator. ACLs are not copied: those that match the copy's name decide who may read it.

Records keep their partition, offset, key, value, headers, timestamp and compression. Like imported records, they
expire according to their timestamps. copy refuses to work while an open transaction holds back records.

With --groups, the committed offsets are copied too, so that each consumer group continues at the same record. These
groups must have no members in the target cluster.

Scheduled records are in a topic of their own, <name>.zue-schedule, which you can copy after <name>. With --as, its copy
is an ordinary topic, whose records never fall due.`,
		Example: `  zue-client topic copy orders --from 127.0.0.1:9100 --groups
  zue-client topic copy orders --from 127.0.0.1:9100 --as old-orders`,
		Args: cli.WantArgs("name"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			source, err := cli.ParseNodes("--from", []string{o.from})
			switch {
			case o.from == "":
				return program.Usagef("missing: --from")
			case err != nil:
				return err
			case len(o.skipGroups) > 0 && !o.groups:
				return program.Usagef("--skip-group needs --groups")
			}
			return a.copyTopic(cmd.Context(), cli.Server{Nodes: source}, s, args[0], o)
		}),
	}
	cmd.Flags().StringVar(&o.from, "from", "", "`host:port` of the server that has the topic")
	cmd.Flags().StringVar(&o.as, "as", "", "`name` of the copy (default the name of the original)")
	cmd.Flags().BoolVar(&o.groups, "groups", false, "also copy the offsets that consumer groups have committed")
	cmd.Flags().StringArrayVar(&o.skipGroups, "skip-group", nil,
		"do not copy the offsets of this `group`; can be repeated")
	cmd.Flags().BoolVar(&o.allowExpired, "allow-expired", false,
		"copy the topic even if its retention will remove records at once")
	cmd.Flags().BoolVar(&o.allowIncomplete, "allow-incomplete", false,
		"copy the topic even if a transaction is open, and end the copy before it")
	cmd.Flags().BoolVar(&o.skipSchemas, "skip-schemas", false,
		"copy the topic even if the target does not have the schemas of its records under the same ids")
	return cmd
}

// copyTopic copies a topic to a new topic of another cluster, or of the same one.
func (a *app) copyTopic(ctx context.Context, sourceServer, targetServer cli.Server, name string, o copyOptions) error {
	source, err := a.Dial(ctx, sourceServer, client.Options{})
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := a.Dial(ctx, targetServer, client.Options{})
	if err != nil {
		return err
	}
	defer target.Close()
	o.as = cmp.Or(o.as, name)
	c := topicCopy{app: a, copyOptions: o, source: source, target: target, commits: map[string][]api.GroupOffset{}}
	if !o.skipSchemas {
		if c.checkRecord, err = c.schemaCheck(ctx, name); err != nil {
			return fmt.Errorf("nothing was copied: %w", err)
		}
	}
	if o.groups { // before begin records the end offsets, so that no committed offset is beyond them
		if err := c.findGroups(ctx, name); err != nil {
			return fmt.Errorf("nothing was copied: %w", err)
		}
	}
	remark, err := c.begin(a.Limit(ctx), name)
	if err != nil {
		return err
	}
	records, err := c.complete(ctx)
	if err != nil {
		return c.abort(ctx, err)
	}
	for _, line := range withheldOffsets(c.bounds) {
		a.Warn("%s: they were not copied", line)
	}
	if remark != "" {
		a.Warn("%s", remark)
	}
	text := fmt.Sprintf("created topic %s with %s\n", o.as, units.Count(records, "record"))
	groups := slices.Sorted(maps.Keys(c.commits))
	if len(groups) > 0 {
		text += fmt.Sprintf("copied the offsets of these groups: %s\n", cli.Printable(strings.Join(groups, ", ")))
	} else if o.groups {
		text += "found no group with offsets in this topic\n"
	}
	return a.Print(text, struct {
		Topic   string   `json:"topic"`
		Records int64    `json:"records"`
		Groups  []string `json:"groups,omitempty"`
	}{o.as, records, groups})
}

// topicCopy holds the state of a running "topic copy" command.
type topicCopy struct {
	*app
	copyOptions
	source, target *client.Client

	original, copied *client.Topic
	bounds           []client.Usage               // the offset range of each original partition when the copy began
	commits          map[string][]api.GroupOffset // the committed offsets to copy, by group
	checkRecord      func(*batch.Record) error    // nil if the records' schemas need no check
}

// begin records the original's offset ranges, and creates the target topic. The new topic is marked as being imported,
// so that no other client can append to it. The remark is for the user, once the copy is complete.
func (c *topicCopy) begin(ctx context.Context, name string) (remark string, err error) {
	if c.original, err = c.source.Topic(ctx, name); err != nil {
		return "", err
	}
	if c.bounds, err = cli.CurrentUsage(ctx, c.source, c.original); err != nil {
		return "", err
	}
	if withheld := withheldOffsets(c.bounds); len(withheld) > 0 && !c.allowIncomplete {
		return "", fmt.Errorf("nothing was copied: %s: wait for its end, or add --allow-incomplete", withheld[0])
	}
	settings, err := allSettings(ctx, c.original)
	if err != nil {
		return "", err
	}
	own := client.Settings{}
	for _, s := range settings {
		if s.Overridden {
			own[s.Name] = cmp.Or(s.Value, " ") // an empty list; "" would mean the default
		}
	}
	if err := c.dropTieringWithoutBucket(ctx, c.target, own); err != nil {
		return "", err
	}
	remark = adaptScheduleSetting(own, name, c.as)
	// An imported topic has a label that says where it comes from. A random one lets this command check below that the
	// topic is the one that it has created itself.
	source := "topic-copy/" + rand.Text()
	if err := c.target.BeginImport(ctx, c.as, source, len(c.bounds), own); err != nil {
		return "", err
	}
	if c.copied, err = c.target.Topic(ctx, c.as); err != nil {
		return "", c.incomplete(err)
	}
	found, _, err := c.copied.ImportSource(ctx)
	if err != nil {
		return "", c.incomplete(err)
	}
	if found != source {
		return "", fmt.Errorf("nothing was copied: topic %s was deleted and created again in the meantime", c.as)
	}
	return remark, nil
}

// identity returns the target topic's name with the id of its first partition, for finishing or aborting the import.
// Partition ids are never reused, so a later topic with the same name does not match.
func (c *topicCopy) identity() map[string]uint32 {
	return map[string]uint32{c.as: c.copied.Partitions()[0].Number()}
}

// complete copies the records and the offsets of groups, and finishes the import. It returns the number of records.
func (c *topicCopy) complete(ctx context.Context) (records int64, err error) {
	if !c.allowExpired {
		if err := c.checkRetention(ctx); err != nil {
			return 0, err
		}
	}
	im := importer.New(importer.Options{Zue: c.target, Timeout: c.Timeout})
	from, to := c.original.Partitions(), c.copied.Partitions()
	for i, bounds := range c.bounds {
		if err := im.CopyPartition(ctx, from[i], to[i], bounds, c.checkRecord); err != nil {
			return 0, err
		}
	}
	// Commit first: once the import is finished, retention could move the log start offsets past the groups' offsets.
	if err := c.commitGroups(ctx); err != nil {
		return 0, err
	}
	return im.Progress().Records, c.target.FinishImports(c.Limit(ctx), c.identity())
}

// retention holds a topic's retention.ms and retention.bytes. A negative number means no limit.
type retention struct{ age, bytes int64 }

// allSettings returns the settings of a topic, or an error if the server hides them. A copy with the default retention
// instead of the original's could lose records.
func allSettings(ctx context.Context, t *client.Topic) ([]api.Setting, error) {
	settings, err := t.Settings(ctx)
	if err == nil && !slices.ContainsFunc(settings, func(s api.Setting) bool { return s.Name == "cleanup.policy" }) {
		return nil, fmt.Errorf("the user may not see the settings of topic %s: grant describe-configs", t.Name())
	}
	return settings, err
}

// retentionOf returns the retention limits of a topic. Both are -1 (no limit) if cleanup.policy does not include
// delete.
func retentionOf(ctx context.Context, t *client.Topic) (r retention, err error) {
	settings, err := allSettings(ctx, t)
	values := client.Settings{}
	for _, s := range settings {
		values[s.Name] = s.Value
	}
	if !strings.Contains(values["cleanup.policy"], "delete") {
		return retention{-1, -1}, err
	}
	r.age, _ = strconv.ParseInt(values["retention.ms"], 10, 64) // the server has accepted both
	r.bytes, _ = strconv.ParseInt(values["retention.bytes"], 10, 64)
	return r, err
}

// checkRetention returns an error if retention would immediately remove records from the copy. That can happen because
// the target cluster may have different defaults than the source.
func (c *topicCopy) checkRetention(ctx context.Context) error {
	original, err := retentionOf(c.Limit(ctx), c.original)
	if err != nil {
		return err
	}
	copied, err := retentionOf(c.Limit(ctx), c.copied)
	if err != nil {
		return err
	}
	lowerLimit := copied.bytes >= 0 && (original.bytes < 0 || copied.bytes < original.bytes)
	for i, u := range c.bounds {
		if lowerLimit && u.Bytes > uint64(copied.bytes) {
			return fmt.Errorf("%s is larger than retention.bytes of the copy, %d, so the copy would remove records: "+
				"set retention.bytes of the original, or add --allow-expired", c.original.Partitions()[i], copied.bytes)
		}
	}
	return c.checkAge(ctx, copied.age)
}

// checkAge returns an error if records of the original topic would expire as soon as they are copied. retentionMs is
// the copy's retention.ms. The original counts a record's age from its append, but a copied record also expires by its
// timestamp, which can be much older.
func (c *topicCopy) checkAge(ctx context.Context, retentionMs int64) error {
	if retentionMs < 0 {
		return nil
	}
	oldest := time.UnixMilli(max(time.Now().UnixMilli()-retentionMs, 0))
	for _, p := range c.original.Partitions() {
		retained, err := p.OffsetForTime(c.Limit(ctx), oldest)
		if err != nil {
			return err
		}
		first, err := p.OffsetForTime(c.Limit(ctx), time.UnixMilli(0))
		if err != nil {
			return err
		}
		if first < retained {
			return fmt.Errorf("the records of %s before offset %d have timestamps beyond the retention, "+
				"so the copy would remove them: "+
				"raise retention.ms of the original, or add --allow-expired", p, retained)
		}
	}
	return nil
}

// abort removes the incomplete copy after a failure, and returns the error to report.
func (c *topicCopy) abort(ctx context.Context, cause error) error {
	err := c.target.AbortImports(c.Limit(context.WithoutCancel(ctx)), c.identity()) // also after Ctrl-C
	if err != nil && !errors.Is(err, client.ErrUnknownTopic) {
		return c.incomplete(cause)
	}
	return fmt.Errorf("nothing was copied: %w", cause)
}

// incomplete wraps cause in an error that tells the user to delete the partial copy.
func (c *topicCopy) incomplete(cause error) error {
	return fmt.Errorf("the copy is incomplete: delete the new topic %s, and run the command again: %w", c.as, cause)
}
