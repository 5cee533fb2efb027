package offline

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/cluster"
)

// leftoverOptions are the flags of "zue-server leftovers".
type leftoverOptions struct {
	fromOffset *uint64 // nil without --from-offset
	topic      string  // empty: all topics
	export     bool
	include    []string // the outcomes to export in addition to rebuild.Committed
}

func leftoversCommand() *cobra.Command {
	var o leftoverOptions
	var fromOffset uint64
	cmd, r := dirCommand("leftovers <data_dir>", "List or export the records that a promoted standby does not have",
		`leftovers reads the log of a stopped node whose cluster a promoted standby has replaced, and lists the
records and changes that the new cluster is missing. It changes nothing. Use the old node with the longest log, which is
the one for which leftovers prints the highest global offset. After "zue-server rejoin", name the directory
<data_dir>/old/superseded-<time>.

With --export, it prints the committed records in the format of "zue-client consume --json". "zue-client produce --json"
appends them to the new cluster with their keys, values, headers, timestamps and partitions, but at new offsets, and
after any newer values of the same keys. Aborted transactions and Zue's internal topics are never exported.`,
		`  zue-server leftovers /var/lib/zue
  zue-server leftovers /var/lib/zue --from-offset 81500
  zue-server leftovers /var/lib/zue --export --topic orders > orders.jsonl`, []string{"data_dir"},
		func(r *rebuilder, ctx context.Context, dirs []string) error { return r.leftovers(ctx, dirs[0], o) })
	flags := cmd.Flags()
	flags.Uint64Var(&fromOffset, "from-offset", 0,
		"the global `offset` that the promotion has printed, for a node that has not learned of it")
	flags.StringVar(&o.topic, "topic", "", "list or export only the records of this `topic`")
	flags.BoolVar(&o.export, "export", false, "print the records as JSON lines, and all other text to standard error")
	flags.StringSliceVar(&o.include, "include", nil, "also export the records in these `states`: "+
		"unconfirmed (this node did not know whether they were committed), open (their transaction has not ended)")
	cmd.PreRunE = func(*cobra.Command, []string) error {
		if flags.Changed("from-offset") {
			o.fromOffset = &fromOffset
		}
		return o.check(r.json)
	}
	return cmd
}

// check validates the flags. asJSON is the value of --json.
func (o *leftoverOptions) check(asJSON bool) error {
	for _, state := range o.include {
		if state != string(rebuild.Unconfirmed) && state != string(rebuild.Undecided) {
			return program.Usagef("--include %q: must be %s or %s", state, rebuild.Unconfirmed, rebuild.Undecided)
		}
	}
	switch {
	case o.export && asJSON:
		return program.Usagef("--export and --json exclude each other: leave one out")
	case len(o.include) > 0 && !o.export:
		return program.Usagef("--include needs --export")
	case wire.ReservedTopic(o.topic):
		return program.Usagef("--topic %q: must not be one of Zue's internal topics", o.topic)
	}
	return nil
}

// leftoverReport is what "zue-server leftovers --json" prints. See rebuild.OtherLeftovers for the last fields.
type leftoverReport struct {
	FromOffset uint64 `json:"from_offset"` // the global offset at which the histories part
	EndOffset  uint64 `json:"end_offset"`
	Exact      bool   `json:"exact"` // the histories are known to part exactly at FromOffset

	Ranges       []*leftoverRange `json:"ranges"`
	MaybeShared  uint64           `json:"maybe_in_both,omitempty"` // records of Ranges that the new cluster may have
	Internal     map[string]int   `json:"internal_records"`        // by topic
	TopicChanges []topicChange    `json:"topic_changes"`

	Aborted     uint64   `json:"aborted_records"`
	Removed     uint64   `json:"removed_records"`
	RemovedFrom []string `json:"removed_from,omitempty"`
	Tiered      []string `json:"tiered,omitempty"`
	Warnings    []string `json:"warnings,omitempty"`
}

// leftoverGroup identifies the records of a partition that have the same outcome.
type leftoverGroup struct {
	Topic     string          `json:"topic"`
	Partition int             `json:"partition"`
	State     rebuild.Outcome `json:"state"`
}

// leftoverRange summarizes the records of a leftoverGroup.
type leftoverRange struct {
	leftoverGroup
	FirstOffset uint64    `json:"first_offset"`
	LastOffset  uint64    `json:"last_offset"`
	Records     uint64    `json:"records"`
	Oldest      time.Time `json:"oldest"`
	Newest      time.Time `json:"newest"`
}

// add counts the partition's next record.
func (g *leftoverRange) add(record *rebuild.Leftover) {
	// A producer can choose any timestamp, but JSON has no times after the year 9999.
	const maxMillis = 253402300799999
	at := time.UnixMilli(min(max(record.Timestamp, 0), maxMillis)).UTC()
	if g.Records == 0 {
		g.FirstOffset, g.Oldest, g.Newest = record.Offset, at, at
	}
	if at.Before(g.Oldest) {
		g.Oldest = at
	}
	if at.After(g.Newest) {
		g.Newest = at
	}
	g.LastOffset = record.Offset
	g.Records++
}

// topicChange is a change of a topic that the new cluster is missing.
type topicChange struct {
	Topic  string `json:"topic"`
	Change string `json:"change"`
}

// changeNames has the values of topicChange.Change.
var changeNames = map[catalog.Op]string{
	catalog.Create: "created", catalog.Delete: "deleted", catalog.Grow: "given more partitions",
	catalog.Alter: "reconfigured", catalog.Undelete: "undeleted",
}

// internalTopicAdvice says what it means that the new cluster is missing records of an internal topic.
var internalTopicAdvice = map[string]string{
	wire.UsersTopic: "users, passwords, tokens or permissions were changed. " +
		"Whatever was revoked is valid again in the new cluster, so repeat these changes there",
	wire.SchemasTopic: "schemas were changed. The new cluster does not know their ids, " +
		"so import them there before you append records that use them",
	wire.OffsetsTopic:     "the offsets and states of groups and transactions. Consumers may get some records again",
	wire.AuditTopic:       "the audit log of changes",
	wire.AccessAuditTopic: "the audit log of authentications and refusals",
}

// leftovers implements "zue-server leftovers".
func (r *rebuilder) leftovers(ctx context.Context, dir string, o leftoverOptions) error {
	exported := bufio.NewWriter(r.out)
	if o.export {
		r.out = r.stderr
	}
	promotion, err := findPromotion(dir, o)
	if err != nil {
		return err
	}
	src, err := r.openSource(ctx, dir, rebuild.Options{})
	if err != nil {
		return err
	}
	defer src.Close() // only read, so the error does not matter
	if len(src.Damage) > 0 {
		return fmt.Errorf("%w: %w; use another node's log, or copy this one without the file %s, "+
			"run \"zue-server salvage\" on the copy, and pass --from-offset",
			rebuild.ErrDamaged, src.Damage[0], cluster.SupersededFile)
	}
	r.printSource(src)
	if err := checkHasTopic(src, o.topic); err != nil {
		return err
	}
	fork, err := r.findFork(ctx, src, promotion, o)
	if err != nil {
		return err
	}
	report, err := r.scanLeftovers(ctx, src, fork, o, exported)
	if err != nil {
		return err
	}
	r.report = report
	return exported.Flush()
}

// checkHasTopic returns an error unless name is empty or a topic of src, so that a typo does not look like a topic
// without leftovers.
func checkHasTopic(src *rebuild.Source, name string) error {
	topics, err := src.Topics()
	if err != nil {
		return err
	}
	if name != "" && !slices.ContainsFunc(topics, func(t rebuild.Topic) bool { return t.Name == name }) {
		return fmt.Errorf("--topic %q: this log has no such topic; leave out the flag to list all leftovers", name)
	}
	return nil
}

// findPromotion returns the promotion that has stopped the node with the log in dir, or nil with --from-offset.
func findPromotion(dir string, o leftoverOptions) (*catalog.Promotion, error) {
	if o.fromOffset != nil {
		return nil, nil
	}
	refusal, err := cluster.ReadRefusal(dir)
	if err != nil {
		return nil, err
	}
	if refusal == nil || refusal.Promotion == nil {
		return nil, fmt.Errorf("%s does not record a promotion: if you have run \"zue-server rejoin\", "+
			"name the directory %[1]s/old/superseded-<time>; if the node has not learned of the promotion, "+
			"pass the global offset that \"zue-client cluster promote\" has printed in --from-offset", dir)
	}
	return refusal.Promotion, nil
}

// findFork returns and prints where the log parts from that of the new cluster. p is nil with --from-offset.
func (r *rebuilder) findFork(
	ctx context.Context, src *rebuild.Source, p *catalog.Promotion, o leftoverOptions,
) (rebuild.Fork, error) {
	if p == nil && *o.fromOffset > src.End.Offset {
		return rebuild.Fork{}, fmt.Errorf("--from-offset %d: this log ends at global offset %d, so it cannot show "+
			"what the new cluster is missing; use another old node, or the backup of the cluster that the new one's "+
			"status names after \"promoted from\"", *o.fromOffset, src.End.Offset)
	}
	if p == nil {
		fmt.Fprintf(r.out, "Assuming that the new cluster has the same records before global offset %d. "+
			"It may also have the changes of topics at exactly that offset.\n", *o.fromOffset)
		return rebuild.Fork{Offset: *o.fromOffset}, nil
	}
	if p.Former != src.Cluster {
		return rebuild.Fork{}, fmt.Errorf("the promotion has replaced cluster %016x, but this log now belongs to "+
			"cluster %016x: pass --from-offset %d if it was rebuilt from the replaced one",
			p.Former, src.Cluster, p.End.Offset)
	}
	fork, err := src.FindFork(ctx, *p)
	if err != nil {
		return fork, err
	}
	fmt.Fprintf(r.out, "The new cluster %016x has the same records before global offset %d.\n", p.Cluster, fork.Offset)
	if !fork.Exact {
		r.warn(fmt.Sprintf("the standby's log ended at global offset %d with an entry that this log does not have, "+
			"so the histories may part anywhere between these offsets", p.End.Offset))
	}
	return fork, nil
}

// scanLeftovers prints and returns a summary of what src has after the fork. With --export, it writes the records to
// exported.
func (r *rebuilder) scanLeftovers(
	ctx context.Context, src *rebuild.Source, fork rebuild.Fork, o leftoverOptions, exported io.Writer,
) (*leftoverReport, error) {
	report := &leftoverReport{
		FromOffset: fork.Offset, EndOffset: src.End.Offset, Exact: fork.Exact,
		Ranges: []*leftoverRange{}, Internal: map[string]int{}, TopicChanges: []topicChange{},
	}
	ranges := map[leftoverGroup]*leftoverRange{}
	var line []byte
	other, err := src.Leftovers(ctx, fork, func(record *rebuild.Leftover) error {
		if wire.ReservedTopic(record.Topic) { // they have password hashes, and no client could append them
			report.Internal[record.Topic]++
			return nil
		}
		if o.topic != "" && record.Topic != o.topic {
			return nil
		}
		group := leftoverGroup{record.Topic, record.Partition, record.Outcome}
		if ranges[group] == nil {
			ranges[group] = &leftoverRange{leftoverGroup: group}
			report.Ranges = append(report.Ranges, ranges[group])
		}
		ranges[group].add(record)
		if record.MaybeShared {
			report.MaybeShared++
		}
		if !o.exports(record.Outcome) {
			return nil
		}
		text := recordtext.Record{Record: record.Record, Topic: record.Topic, Partition: record.Partition}
		line = recordtext.AppendJSON(line[:0], &text, recordtext.TextValues)
		_, err := exported.Write(line)
		return err
	})
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(report.Ranges, func(a, b *leftoverRange) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
	})
	for _, ch := range other.Changes {
		if !wire.ReservedTopic(ch.Name) {
			report.TopicChanges = append(report.TopicChanges, topicChange{ch.Name, changeNames[ch.Op]})
		}
	}
	report.Aborted, report.Removed = other.Aborted, other.Removed
	report.RemovedFrom, report.Tiered = other.RemovedFrom, other.Tiered

	report.printRecords(r.out, o)
	report.printChanges(r.out)
	r.warnOfLeftovers(report, other)
	report.Warnings = r.result.Warnings
	if !src.Alone {
		fmt.Fprintln(r.out, "Other old nodes may have more records: use the one with the highest global offset.")
	}
	return report, nil
}

// exports reports whether the records with this outcome are exported.
func (o *leftoverOptions) exports(outcome rebuild.Outcome) bool {
	return o.export && (outcome == rebuild.Committed || slices.Contains(o.include, string(outcome)))
}

// printRecords prints the table of the records that only this log has, and how many of them were exported.
func (l *leftoverReport) printRecords(out io.Writer, o leftoverOptions) {
	if len(l.Ranges) == 0 {
		fmt.Fprintf(out, "\nThis log has no readable records of %s that the new cluster is missing.\n\n",
			cmp.Or(o.topic, "your topics"))
		return
	}
	table := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "\ntopic\tpartition\toffsets\trecords\toldest\tnewest\tstate")
	counts := map[rebuild.Outcome]uint64{}
	var exported uint64
	for _, g := range l.Ranges {
		fmt.Fprintf(table, "%s\t%d\t%d to %d\t%d\t%s\t%s\t%s\n", g.Topic, g.Partition, g.FirstOffset, g.LastOffset,
			g.Records, g.Oldest.Format(time.RFC3339), g.Newest.Format(time.RFC3339), g.State)
		counts[g.State] += g.Records
		if o.exports(g.State) {
			exported += g.Records
		}
	}
	fmt.Fprintln(table)
	_ = table.Flush() // like the other text, it is only informative
	if n := counts[rebuild.Unconfirmed]; n > 0 && !o.exports(rebuild.Unconfirmed) {
		fmt.Fprintf(out, "This node did not know the commit of %s, which producers may have had acknowledged. "+
			"To export them, add --include unconfirmed.\n", units.Count(n, "record"))
	}
	if n := counts[rebuild.Undecided]; n > 0 && !o.exports(rebuild.Undecided) {
		fmt.Fprintf(out, "Transactions that never ended have %s. To export them, add --include open.\n",
			units.Count(n, "record"))
	}
	if l.Aborted > 0 {
		fmt.Fprintf(out, "Aborted transactions have %s, which cannot be exported.\n", units.Count(l.Aborted, "record"))
	}
	if o.export {
		fmt.Fprintf(out, "Exported %s.\n", units.Count(exported, "record"))
	}
	if o.export && l.Ranges[0].Topic != l.Ranges[len(l.Ranges)-1].Topic {
		fmt.Fprintln(out, `"zue-client produce" appends all lines to one topic, so export each with --topic.`)
	}
}

// printChanges prints the changes of topics, and of the state in internal topics, that the new cluster is missing.
func (l *leftoverReport) printChanges(out io.Writer) {
	if len(l.TopicChanges)+len(l.Internal) > 0 {
		fmt.Fprintln(out, "The new cluster is also missing these changes:")
	}
	for _, ch := range l.TopicChanges {
		fmt.Fprintf(out, "- topic %s was %s\n", ch.Topic, ch.Change)
	}
	for _, topic := range slices.Sorted(maps.Keys(l.Internal)) {
		fmt.Fprintf(out, "- %s of %s: %s\n", units.Count(l.Internal[topic], "record"), topic,
			cmp.Or(internalTopicAdvice[topic], "Zue's internal state"))
	}
}

// warnOfLeftovers tells the operator in which ways the list of leftovers may be incomplete, or too long.
func (r *rebuilder) warnOfLeftovers(l *leftoverReport, other rebuild.OtherLeftovers) {
	if l.MaybeShared > 0 {
		r.warn(fmt.Sprintf("the new cluster may have %d of the listed records, too, "+
			"so compare the first ones of each partition before you append them", l.MaybeShared))
	}
	if l.Removed > 0 {
		r.warn(fmt.Sprintf("the list is missing up to %s that this log does not have, because of tiering, "+
			"direct topics, retention, compaction, an abort or the deletion of a topic; "+
			"existing topics that may be affected: %s",
			units.Count(l.Removed, "record"), cmp.Or(strings.Join(l.RemovedFrom, ", "), "none")))
	}
	if len(l.Tiered) > 0 {
		r.warn(fmt.Sprintf("the bucket may have the only copy of %s; to read them, run \"zue-server restore %s "+
			"<new_data_dir>\", and start a separate server there", strings.Join(l.Tiered, ", "), r.result.Dir))
	}
	if other.Cleaned {
		r.warn("cleaning or a restore has rewritten this part of the log, so the list may be missing changes of " +
			"topics, and the first records of transactions that were open at the promotion")
	}
	if other.UnknownBeginnings > 0 {
		r.warn(fmt.Sprintf("compaction has removed the beginning of %s; if one began before global offset %d, "+
			"its earlier records are not listed", units.Count(other.UnknownBeginnings, "transaction"), l.FromOffset))
	}
}
