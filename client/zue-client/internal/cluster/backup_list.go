package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage/repository"
)

// parallelReads is the number of manifests that are read at a time.
const parallelReads = 8

func (a *app) backupListCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "list <directory|s3://name/prefix>",
		Short: "List what can be restored",
		Long: `list shows the bases in a bucket or a directory, and the times to which a restore can go. It needs no server. It
notices missing segments, and then exits with code 1. Only "zue-server verify" reads the objects, and checks tiered records.`,
		Example: "  zue-client backup list s3://backups/zue",
		Args:    cli.WantArgs("location"),
		RunE:    func(cmd *cobra.Command, args []string) error { return a.listBackups(cmd.Context(), args[0]) },
	}
}

// backupVerifyCommand only names the right command. Without it, "backup verify" would write a backup to the directory "verify".
func backupVerifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:     "verify",
		Hidden:  true,
		Example: "  zue-server verify s3://backups/zue",
		RunE: func(*cobra.Command, []string) error {
			return program.Usagef(`nothing was verified: run "zue-server verify <location>", which reads all backups and their tiered records`)
		},
	}
}

// backupListing is what a bucket or a directory has.
type backupListing struct {
	Location    string             `json:"location"`
	Cluster     string             `json:"cluster,omitempty"` // that uploads there
	Bytes       int64              `json:"bytes"`
	BaseBackups []listedBaseBackup `json:"base_backups"`
	Ranges      []restoreWindow    `json:"restorable"`
	// Tiered counts the objects with tiered records, even if only a restore to an earlier time needs them. Bytes includes them.
	Tiered      int      `json:"tiered_objects,omitempty"`
	TieredBytes int64    `json:"tiered_bytes,omitempty"`
	Problems    []string `json:"problems"`
}

type listedBaseBackup struct {
	Name      string    `json:"name"`
	Time      time.Time `json:"time"`
	EndOffset uint64    `json:"end_offset"`
	Bytes     int64     `json:"bytes"`
	Damaged   bool      `json:"damaged,omitempty"`
}

// restoreWindow is a time in which a restore can end anywhere, and the global offsets at which it then ends.
type restoreWindow struct {
	From       time.Time `json:"from"`
	Until      time.Time `json:"until"`
	FromOffset uint64    `json:"from_offset"`
	EndOffset  uint64    `json:"end_offset"`
}

func (a *app) listBackups(ctx context.Context, name string) error {
	name, _ = repository.SplitLocation(name)
	b, err := a.openBackups(ctx, name)
	if err != nil {
		return err
	}
	contents, err := repository.List(ctx, b, repository.Transfer{Parallel: parallelReads})
	if err != nil {
		return err
	}
	if len(contents.BaseBackups) == 0 {
		_, err := contents.Plan(repository.Point{}) // it says why
		return err
	}
	problems := contents.Problems()
	l := newBackupListing(contents, problems)
	l.Location = b.String()
	if err := a.Print(l.String(), l); err != nil || len(problems) == 0 {
		return err
	}
	return fmt.Errorf("%s has %s", b, units.Count(len(problems), "problem"))
}

func newBackupListing(c *repository.Contents, problems []error) *backupListing {
	l := &backupListing{Bytes: c.Size(), Tiered: len(c.Tiered()), TieredBytes: c.Tiered().Bytes(), Ranges: []restoreWindow{}, Problems: []string{}}
	if owner := c.Owner(); owner != 0 {
		l.Cluster = owner.String()
	}
	for _, base := range c.BaseBackups {
		l.BaseBackups = append(l.BaseBackups, listedBaseBackup{base.Name, base.Time, base.End.Offset, base.Size(), base.Err != nil})
	}
	for _, r := range c.Ranges() {
		l.Ranges = append(l.Ranges, restoreWindow{r.BaseBackups[0].Time, r.Until.UTC(), r.BaseBackups[0].End.Offset, r.End.Offset})
	}
	for _, p := range problems {
		l.Problems = append(l.Problems, p.Error())
	}
	return l
}

// String returns the text of the commands.
func (l *backupListing) String() string {
	var t cli.Table
	if l.Cluster != "" {
		t.Add("%s has the continuous backup of cluster %s, in %s\n", l.Location, l.Cluster, units.Size(l.Bytes))
	} else {
		t.Add("%s has %s, in %s\n", l.Location, units.Count(len(l.BaseBackups), "backup"), units.Size(l.Bytes))
	}
	t.Add("base\ttime\tend offset\tsize")
	for _, b := range l.BaseBackups {
		size := units.Size(b.Bytes)
		if b.Damaged {
			size = "damaged"
		}
		t.Add("%s\t%s\t%d\t%s", b.Name, b.Time.Format(time.RFC3339), b.EndOffset, size)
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
		text += "problem: " + cli.Printable(p) + "\n"
	}
	return text
}
