package main

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage/repository"
)

// namedObjects is the number of absent objects that a command names.
const namedObjects = 3

// listTimeout limits how long the restore of a data directory waits for a bucket that it does not need.
const listTimeout = time.Minute

// tieredReport describes the tiered records of a log.
type tieredReport struct {
	Objects int    `json:"objects"`
	Bytes   int64  `json:"bytes"`
	Bucket  string `json:"bucket,omitempty"` // for --former-bucket, if it is known
	Absent  int    `json:"absent,omitempty"` // number of objects that the bucket lacks
}

// foundTiered says whether a log has tiered records, and warns of the objects that r.listings lack.
func (r *rebuilder) foundTiered(src *rebuild.Source) {
	objects, bytes, absent := src.Objects(r.listings...)
	if objects == 0 {
		return
	}
	r.result.Tiered = &tieredReport{Objects: objects, Bytes: bytes, Bucket: bucketURL(r.bucket), Absent: len(absent)}
	fmt.Fprintf(r.out, "Its tiered records are only in %s: %s in %s. No data directory or backup of zue-client has them.\n",
		cmp.Or(r.bucket, "the bucket of its cluster"), units.Size(bytes), units.Count(objects, "object"))
	for _, err := range absent[:min(len(absent), namedObjects)] {
		r.warn(err.Error())
	}
	if len(absent) > namedObjects {
		r.warn(fmt.Sprintf("the bucket lacks %s more", units.Count(len(absent)-namedObjects, "tiered object")))
	}
	if len(absent) > 0 {
		fmt.Fprintln(r.out, "If the old cluster had a --former-bucket, a new one needs that location, too.")
	}
}

// bucketURL returns the name of a bucket in the form that flags accept, or "" if it is unknown.
func bucketURL(name string) string {
	if name == "" || location.IsURL(name) {
		return name
	}
	path, _ := filepath.Abs(name) // the working directory exists
	return "file://" + path
}

// listTiered lists the bucket of a data directory with tiered records, so that foundTiered can warn of missing objects.
func (r *rebuilder) listTiered(ctx context.Context, src *rebuild.Source) error {
	if objects, _, _ := src.Objects(); objects == 0 || r.bucket == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	b, err := location.Open(ctx, r.bucket, false)
	if err != nil {
		return err
	}
	listed, err := repository.ListTiered(ctx, b)
	if err != nil {
		return err
	}
	r.listings = append(r.listings, listed)
	return nil
}

// nextTiered says how to start a server with tiered records.
func (r *rebuilder) nextTiered(dir string) {
	old := cmp.Or(bucketURL(r.bucket), "<old prefix>")
	fmt.Fprintf(r.out, "The tiered records were not read. To check them, run: zue-server verify %s --bucket %s\n", dir, old)
	if slices.Contains(r.result.AcceptedLoss, lossOfTiered) {
		fmt.Fprintln(r.out, "Do not delete the old prefix: it has the only copy of the tiered records that the new log does not list.")
	} else {
		fmt.Fprintln(r.out, "Never delete the old prefix while the old cluster is in use, or while you may need records that the new log does not have.")
		fmt.Fprintln(r.out, `Keep the old prefix until "zue-client status" no longer says that it is needed, and "zue-server verify <new prefix>" succeeds.`)
	}
	fmt.Fprintf(r.out, "Start the server with: zue-server <port> %s --bucket <new prefix> --former-bucket %s\n", dir, old)
}
