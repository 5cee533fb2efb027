package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// errProblems says that verify has found damage. Unlike after other errors, --json still prints the report.
var errProblems = errors.New(`docs/guides/verify.md says what to do`)

// maxPrintedProblems is how many problems get a line of their own. Further ones are only counted.
const maxPrintedProblems = 100

func verifyCommand() *cobra.Command {
	var current string
	var former []string
	cmd, r := dirCommand("verify <backup>", "Read and check everything that a restore or a reader needs",
		`verify reads every byte of <backup>, which is anything that "zue-server restore" accepts. It checks all base
backups and archived segments, and each tiered object that a consumer or a restore to an earlier point needs. It needs
no server and no disk space, and the bucket may be in use. The exit code is 0 only if everything could be read and is
undamaged.

To check only one base backup and what follows it, append base/ and its name.`,
		`  zue-server verify s3://backups/zue
  zue-server verify /backups
  zue-server verify zue.tar --bucket s3://backups/zue --json`, []string{"backup"},
		func(r *rebuilder, ctx context.Context, dirs []string) (err error) {
			v := &rebuild.Verifier{
				History:  r.history,
				Transfer: repository.Transfer{Parallel: parallelDownloads, Progress: r.addProgress},
				Locate: func(src *rebuild.Source, named []bucket.Bucket) []bucket.Bucket {
					return tieredBuckets(ctx, src, named)
				},
			}
			if current != "" {
				if v.Bucket, err = openLocation(ctx, "--bucket", current); err != nil {
					return err
				}
			}
			for _, name := range former {
				b, err := openLocation(ctx, "--former-bucket", name)
				if err != nil {
					return err
				}
				v.FormerBuckets = append(v.FormerBuckets, b)
			}
			return r.verify(ctx, v, dirs[0])
		})
	cmd.Flags().StringVar(&current, "bucket", "", "read tiered records from this `location` "+
		"(default <backup> if it is a bucket, or the last bucket of a data directory)")
	cmd.Flags().StringSliceVar(&former, "former-bucket", nil,
		"read the tiered records that are not in the bucket from these `locations`")
	r.addHistoryFlag(cmd)
	r.addReplacedFlag(cmd)
	return cmd
}

// openLocation opens the bucket or directory called name for reading. argument is the flag or command-line argument
// that name comes from, for error messages.
func openLocation(ctx context.Context, argument, name string) (bucket.Bucket, error) {
	if !location.IsURL(name) {
		name = program.FromCaller(name)
	}
	b, err := location.Open(ctx, name, location.DefaultFileMode)
	if err != nil {
		return nil, program.ValueError{Err: fmt.Errorf("%s: %w", argument, err)}
	}
	return b, nil
}

// backupContents is what "zue-server verify --json" prints for an undamaged backup. InFormer counts the tiered objects
// for which the cluster still needs its previous bucket.
type backupContents struct {
	Cluster     string        `json:"cluster"` // 16 hexadecimal digits, because some JSON readers round 64-bit numbers
	FirstOffset uint64        `json:"first_offset"`
	EndOffset   uint64        `json:"end_offset"`
	Newest      *time.Time    `json:"newest_record"`
	Bytes       int64         `json:"bytes"`
	Topics      []backupTopic `json:"topics"`
	Tiered      *tieredReport `json:"tiered,omitempty"`
	InFormer    int           `json:"objects_in_former_bucket,omitempty"`
	// Replaced is set if a promoted standby has replaced the cluster, so that the backup is out of date.
	Replaced *repository.Succession `json:"replaced,omitempty"`
	// GivenUp counts the missing or damaged bundles whose loss was accepted.
	GivenUp int `json:"bundles_given_up,omitempty"`
}

// backupProblems is what "zue-server verify --json" prints for a damaged backup. Lost has up to 1,000 ranges of direct
// topics that consumers cannot read, and MoreLost counts the others.
type backupProblems struct {
	Problems []string               `json:"problems"`
	Lost     []repository.LostRange `json:"lost_ranges,omitempty"`
	MoreLost int                    `json:"more_lost_ranges,omitempty"`
}

// backupTopic describes one topic of a verified backup.
type backupTopic struct {
	Name       string `json:"name"`
	Partitions int    `json:"partitions"`
	Records    uint64 `json:"records"`
}

// verify implements "zue-server verify": it reads the whole backup at path, and prints its topics or its problems.
func (r *rebuilder) verify(ctx context.Context, v *rebuild.Verifier, path string) error {
	verify := r.verifyFiles
	if isRepository(path) {
		verify = r.verifyRepository
	}
	verdict, err := verify(ctx, v, path)
	if errors.Is(err, rebuild.ErrNoBucket) {
		return fmt.Errorf("%w: name it with --bucket", err)
	}
	if err != nil {
		return explainRepository(err)
	}
	if verdict.Bucket != nil {
		r.bucket = verdict.Bucket.String()
	}
	if verdict.Newest != nil {
		r.bucket = repository.ConfiguredLocation(r.bucket, repository.Cluster(verdict.Newest.Cluster))
		r.printSource(verdict.Newest)
	}
	if len(verdict.Problems) == 0 {
		return r.reportVerified(path, verdict)
	}
	var problems []string
	for i, p := range verdict.Problems {
		problems = append(problems, p.Error())
		if i < maxPrintedProblems {
			fmt.Fprintf(r.out, "Problem: %v.\n", p)
		}
	}
	if more := len(problems) - maxPrintedProblems; more > 0 {
		fmt.Fprintf(r.out, "... and %s, which --json lists.\n", units.Count(more, "more problem"))
	}
	lost := verdict.Lost.Ranges()
	r.report = backupProblems{Problems: problems, Lost: lost, MoreLost: verdict.Lost.RangeCount - len(lost)}
	if len(lost) > 0 {
		fmt.Fprintf(r.out, "Consumers cannot read these records:\n  %s\n", verdict.Lost.Describe("\n  "))
		fmt.Fprintf(r.out,
			"Put their bundles back, or let consumers skip them with: zue-client topic accept-loss %s%s\n",
			lost[0].Topic, readAllFlag(verdict))
	}
	if r.result.Tiered != nil && len(v.FormerBuckets) == 0 {
		fmt.Fprintln(r.out,
			"If the cluster still copies objects from a former bucket, name that bucket with --former-bucket.")
	}
	return fmt.Errorf("%s has %s: %w", path, units.Count(len(problems), "problem"), errProblems)
}

// readAllFlag returns the flag that "topic accept-loss" needs if objects are damaged, which no listing shows.
func readAllFlag(verdict *rebuild.Verdict) string {
	if errors.Is(errors.Join(verdict.Problems...), repository.ErrDamaged) {
		return " --read-all"
	}
	return ""
}

// verifyFiles verifies an archive or a data directory.
func (r *rebuilder) verifyFiles(ctx context.Context, v *rebuild.Verifier, path string) (*rebuild.Verdict, error) {
	src, err := r.openSource(ctx, path, rebuild.Options{ListBundles: true})
	if err != nil {
		return nil, err
	}
	defer src.Close() // only read, so the error does not matter
	// Records in tiered storage are checked too. Without --bucket, use the bucket that the data directory names.
	objects, bytes, _ := src.Objects()
	usesBucket := objects > 0 || len(src.DirectTopics()) > 0
	if usesBucket && v.Bucket == nil && r.bucket != "" {
		if v.Bucket, err = location.Open(ctx, r.bucket, location.DefaultFileMode); err != nil {
			return nil, err
		}
	}
	r.bytesRead.Store(0)
	stopProgress := r.showProgress("verifying", bytes)
	defer stopProgress()
	return v.Log(ctx, src)
}

// verifyRepository verifies a bucket, a directory with backups, or one base backup in either.
func (r *rebuilder) verifyRepository(ctx context.Context, v *rebuild.Verifier, path string) (*rebuild.Verdict, error) {
	path, base := repository.SplitLocation(path)
	b, err := openLocation(ctx, "<backup>", path)
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(r.out, "Reading %s ...\n", b)
	if err := r.refuseReplaced(ctx, b); err != nil {
		return nil, err
	}
	const unknownSize = -1
	stopProgress := r.showProgress("verifying", unknownSize)
	defer stopProgress()
	return v.Repository(ctx, b, base)
}

// reportVerified lists the topics of an undamaged backup.
func (r *rebuilder) reportVerified(path string, verdict *rebuild.Verdict) error {
	src := verdict.Newest
	topics, err := src.Topics()
	if err != nil {
		return err
	}
	c := backupContents{
		Cluster: fmt.Sprintf("%016x", src.Cluster), FirstOffset: src.First.Offset, EndOffset: src.End.Offset,
		Bytes: cmp.Or(verdict.Bytes, r.sourceBytes), Tiered: r.result.Tiered, InFormer: verdict.InFormer,
		Replaced: r.result.Replaced, GivenUp: verdict.GivenUp,
	}
	if !src.MaxTimestamp.IsZero() {
		c.Newest = &src.MaxTimestamp
	}
	if c.InFormer > 0 && len(src.Promotions()) > 0 {
		fmt.Fprintf(r.out, "The backups of the earlier clusters are still needed for %s. Do not delete them.\n",
			units.Count(c.InFormer, "object"))
	} else if c.InFormer > 0 {
		fmt.Fprintf(r.out, "The former bucket is still needed for %s. Do not delete it.\n",
			units.Count(c.InFormer, "object"))
	}
	if c.GivenUp > 0 {
		fmt.Fprintf(r.out, "The loss of %s was accepted, and does not count as damage.\n",
			units.Count(c.GivenUp, "bundle"))
	}
	fmt.Fprintf(r.out, "%s is complete and undamaged. It has %s.\n\n", path, units.Size(c.Bytes))
	table := tabwriter.NewWriter(r.out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "topic\tpartitions\trecords")
	for _, t := range topics {
		c.Topics = append(c.Topics, backupTopic(t))
		fmt.Fprintf(table, "%s\t%d\t%d\n", t.Name, t.Partitions, t.Records)
	}
	r.report = c
	return table.Flush()
}
