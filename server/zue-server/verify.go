package main

import (
	"context"
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/replication/rebuild"
)

func verifyCommand() *cobra.Command {
	cmd, _ := dirCommand("verify <backup>", "Check a backup, and list its topics",
		`verify reads all records that "zue-server restore" would restore from <backup>, and checks that they make a log. It
needs no running server, and no room on the disk. The exit code is 1 if the backup is damaged, or if a bucket lacks a
tiered object. "zue-client backup verify" also checks the older backups, and the contents of tiered objects.`,
		`  zue-server verify s3://backups/zue
  zue-server verify /backups
  zue-server verify zue.tar --json`, []string{"backup"}, (*rebuilder).verify)
	return cmd
}

// backupContents is what a backup has.
type backupContents struct {
	Cluster     string        `json:"cluster"` // 16 hexadecimal digits, because some JSON readers round 64-bit numbers
	FirstOffset uint64        `json:"first_offset"`
	EndOffset   uint64        `json:"end_offset"`
	Newest      *time.Time    `json:"newest_record"`
	Bytes       int64         `json:"bytes"`
	Topics      []backupTopic `json:"topics"`
	Tiered      *tieredReport `json:"tiered,omitempty"`
}

type backupTopic struct {
	Name       string `json:"name"`
	Partitions int    `json:"partitions"`
	Records    uint64 `json:"records"`
}

func (r *rebuilder) verify(ctx context.Context, dirs []string) error {
	path := dirs[0]
	var src *rebuild.Source
	var err error
	if isRepository(path) {
		src, path, err = r.inspectRepository(ctx, path)
	} else {
		src, err = r.open(ctx, path, rebuild.Options{})
	}
	if err != nil {
		return err
	}
	defer src.Close() // only read, so the error does not matter
	if err := r.result.Tiered.check(); err != nil {
		return err
	}
	topics, err := src.Topics()
	if err != nil {
		return err
	}
	c := backupContents{Cluster: fmt.Sprintf("%016x", src.Cluster), FirstOffset: src.First.Offset, EndOffset: src.End.Offset, Bytes: r.size, Tiered: r.result.Tiered}
	if !src.Newest.IsZero() {
		c.Newest = &src.Newest
	}
	fmt.Fprintf(r.out, "%s is complete and undamaged. It has %s.\n\n", path, humanize.IBytes(uint64(r.size)))
	table := tabwriter.NewWriter(r.out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "topic\tpartitions\trecords")
	for _, t := range topics {
		c.Topics = append(c.Topics, backupTopic(t))
		fmt.Fprintf(table, "%s\t%d\t%d\n", t.Name, t.Partitions, t.Records)
	}
	r.report = c
	return table.Flush()
}
