package main

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage/repository"
)

// parallelReads is the number of objects that are read at a time. Each one takes up to 10 MiB of memory.
const parallelReads = 8

func (a *app) backupListCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "list <directory|s3://name/prefix>",
		Short: "List what can be restored",
		Long: `list shows the bases in a bucket or a directory, and the times to which a restore can go. It needs no server. It
notices missing objects, but does not read the others. The exit code is 1 if it has found damage.`,
		Example: "  zue-client backup list s3://backups/zue",
		Args:    wantArgs("location"),
		RunE:    func(cmd *cobra.Command, args []string) error { return a.listBackups(cmd.Context(), args[0], false) },
	}
}

func (a *app) backupVerifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "verify <directory|s3://name/prefix>",
		Short: "Read and check all backups",
		Long: `verify is like list, but also downloads each object, and checks it and its records. It needs no server, and no room
on the disk. The exit code is 1 if an object is missing or damaged. Delete a damaged object in segments/: then the
next backup sends its segment again.`,
		Example: "  zue-client backup verify s3://backups/zue",
		Args:    wantArgs("location"),
		RunE:    func(cmd *cobra.Command, args []string) error { return a.listBackups(cmd.Context(), args[0], true) },
	}
}

// backupListing is what a bucket or a directory has.
type backupListing struct {
	Location string        `json:"location"`
	Cluster  string        `json:"cluster,omitempty"` // that uploads there
	Bytes    int64         `json:"bytes"`
	Bases    []listedBase  `json:"bases"`
	Ranges   []listedRange `json:"restorable"`
	// Tiered counts the objects with tiered records, even if only a restore to an earlier time needs them. Bytes includes them.
	Tiered      int      `json:"tiered_objects,omitempty"`
	TieredBytes int64    `json:"tiered_bytes,omitempty"`
	Verified    bool     `json:"verified"`
	Problems    []string `json:"problems"`
}

type listedBase struct {
	Name      string    `json:"name"`
	Time      time.Time `json:"time"`
	EndOffset uint64    `json:"end_offset"`
	Bytes     int64     `json:"bytes"`
	Damaged   bool      `json:"damaged,omitempty"`
}

// listedRange is a time in which a restore can end anywhere, and the global offsets at which it then ends.
type listedRange struct {
	From       time.Time `json:"from"`
	Until      time.Time `json:"until"`
	FromOffset uint64    `json:"from_offset"`
	EndOffset  uint64    `json:"end_offset"`
}

func (a *app) listBackups(ctx context.Context, name string, verify bool) error {
	name, _ = repository.CutBase(name)
	b, err := a.openBackups(ctx, name)
	if err != nil {
		return err
	}
	contents, err := repository.Survey(ctx, b, repository.Transfer{Parallel: parallelReads})
	if err != nil {
		return err
	}
	if len(contents.Bases) == 0 {
		_, err := contents.Plan(repository.Point{}) // it says why
		return err
	}
	problems := contents.Problems()
	if verify {
		var read atomic.Int64
		stopProgress := progress.Start(a.stderr, "verifying", "", contents.Size(), read.Load)
		problems, err = contents.Verify(ctx, repository.Transfer{Parallel: parallelReads, Progress: func(bytes int) { read.Add(int64(bytes)) }})
		stopProgress()
		if err != nil {
			return err
		}
	}
	l := newBackupListing(contents, problems)
	l.Location, l.Verified = b.String(), verify
	if err := a.print(l.String(), l); err != nil || len(problems) == 0 {
		return err
	}
	return fmt.Errorf("%s has %s", b, units.Count(len(problems), "problem"))
}

func newBackupListing(c *repository.Contents, problems []error) *backupListing {
	l := &backupListing{Bytes: c.Size(), Tiered: len(c.Tiered()), TieredBytes: c.Tiered().Bytes(), Ranges: []listedRange{}, Problems: []string{}}
	if owner := c.Owner(); owner != 0 {
		l.Cluster = owner.String()
	}
	for _, base := range c.Bases {
		l.Bases = append(l.Bases, listedBase{base.Name, base.Time, base.End.Offset, base.Size(), base.Err != nil})
	}
	for _, r := range c.Ranges() {
		l.Ranges = append(l.Ranges, listedRange{r.Bases[0].Time, r.Until.UTC(), r.Bases[0].End.Offset, r.End.Offset})
	}
	for _, p := range problems {
		l.Problems = append(l.Problems, p.Error())
	}
	return l
}

// String returns the text of the commands.
func (l *backupListing) String() string {
	var t table
	if l.Cluster != "" {
		t.add("%s has the continuous backup of cluster %s, in %s\n", l.Location, l.Cluster, units.Size(l.Bytes))
	} else {
		t.add("%s has %s, in %s\n", l.Location, units.Count(len(l.Bases), "backup"), units.Size(l.Bytes))
	}
	t.add("base\ttime\tend offset\tsize")
	for _, b := range l.Bases {
		size := units.Size(b.Bytes)
		if b.Damaged {
			size = "damaged"
		}
		t.add("%s\t%s\t%d\t%s", b.Name, b.Time.Format(time.RFC3339), b.EndOffset, size)
	}
	text := t.String()
	if l.Cluster != "" {
		text += "\n"
		for _, r := range l.Ranges {
			from := r.From.Add(time.Second - 1).Truncate(time.Second) // so that restore accepts it
			text += fmt.Sprintf("restorable: from %s to %s, global offsets %d to %d\n", from.Format(time.RFC3339),
				slices.MaxFunc([]time.Time{from, r.Until}, time.Time.Compare).Format(time.RFC3339), r.FromOffset, r.EndOffset)
		}
	}
	if l.Tiered > 0 {
		text += fmt.Sprintf("tiered: %s in %s; only \"zue-server verify\" notices a missing one\n", units.Size(l.TieredBytes), units.Count(l.Tiered, "object"))
	}
	for _, p := range l.Problems {
		text += "problem: " + printable(p) + "\n"
	}
	if l.Verified && len(l.Problems) == 0 && l.Tiered > 0 {
		text += "verified: no object is damaged, and no base or piece is missing\n"
	} else if l.Verified && len(l.Problems) == 0 {
		text += "verified: no object is missing or damaged\n"
	}
	return text
}
