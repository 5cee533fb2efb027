package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/goreleaser/nfpm/v2"
	"github.com/goreleaser/nfpm/v2/deb"
	"github.com/goreleaser/nfpm/v2/files"
	"github.com/goreleaser/nfpm/v2/rpm"
)

// zshCompletions is where zsh looks for completions below /usr/local, and below /usr on all systems but Debian.
const zshCompletions = "share/zsh/site-functions/"

// format is a package format, with the conventions of the distributions that use it.
type format struct {
	packager       nfpm.Packager
	zshCompletions string            // the directory, below /usr
	libraryDirs    map[string]string // for each architecture, below /usr
	library        string            // the name of libzue's package
	needsUseradd   string            // the dependency that provides useradd and groupadd
	needsLibc      string            // the dependency that provides the C library's headers
}

var formats = []format{{
	packager:       deb.Default,
	zshCompletions: "share/zsh/vendor-completions/",
	libraryDirs:    map[string]string{"amd64": "lib/x86_64-linux-gnu", "arm64": "lib/aarch64-linux-gnu"},
	library:        "libzue-dev",
	needsUseradd:   "passwd",
	needsLibc:      "libc6-dev",
}, {
	packager:       rpm.DefaultRPM,
	zshCompletions: zshCompletions,
	libraryDirs:    map[string]string{"amd64": "lib64", "arm64": "lib64"},
	library:        "libzue-devel",
	needsUseradd:   "/usr/sbin/useradd", // the name of its package differs between Fedora and SUSE
	needsLibc:      "glibc-devel",
}}

func (b *builder) buildPackages() error {
	for _, p := range b.linuxPlatforms() {
		for _, f := range formats {
			for _, info := range []*nfpm.Info{b.serverPackage(f), clientPackage()} {
				contents, err := b.programFiles(p, info.Name)
				if err != nil {
					return err
				}
				if err := b.writePackage(f, p, info, contents); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// serverPackage describes zue-server. The package does not own /var/lib/zue, which systemd creates, so that no
// operation of a package manager can delete the log.
func (b *builder) serverPackage(f format) *nfpm.Info {
	info := &nfpm.Info{Name: "zue-server", Section: "database", Description: `durable, replicated log server
Programs append records to a log, and read them back by offset, in the same
order on every node. An append succeeds when a majority of the nodes has the
record on disk.

The package has a systemd service, which runs only after you have started it.`}
	info.Depends = []string{f.needsUseradd}
	info.Recommends = []string{"ca-certificates"}
	info.Suggests = []string{"zue-client"}
	info.Scripts = nfpm.Scripts{
		PostInstall: b.path("tools/packaging/scripts/postinstall.sh"),
		PreRemove:   b.path("tools/packaging/scripts/preremove.sh"),
		PostRemove:  b.path("tools/packaging/scripts/postremove.sh"),
	}
	info.Contents = files.Contents{{
		Source:      b.path("tools/packaging/zue-server.service"),
		Destination: "/usr/lib/systemd/system/zue-server.service",
		FileInfo:    &files.ContentFileInfo{Mode: 0o644},
	}, {
		Source:      b.path("tools/packaging/server.env"),
		Destination: "/etc/zue/server.env",
		Type:        files.TypeConfigNoReplace,
		FileInfo:    &files.ContentFileInfo{Mode: 0o644},
	}}
	return info
}

func clientPackage() *nfpm.Info {
	info := &nfpm.Info{Name: "zue-client", Section: "database", Description: `command-line client for the Zue log server
zue-client appends records to a Zue log, reads them, manages topics, and
changes and checks clusters.`}
	info.Suggests = []string{"zue-server"}
	return info
}

func libraryPackage(f format) *nfpm.Info {
	info := &nfpm.Info{Name: f.library, Section: "libdevel", Description: `storage engine of Zue, for C programs
libzue stores an append-only log of records in a directory, and recovers it
after a crash. The package has the static library and its header.`}
	info.Depends = []string{f.needsLibc}
	return info
}

// writePackage completes info with what all packages share, and writes the package with further contents below /usr.
func (b *builder) writePackage(f format, p platform, info *nfpm.Info, contents []file) error {
	info.Version = b.version
	info.Arch = p.arch
	info.Maintainer = "The Zue authors"
	info.Homepage = b.homepage
	info.License = "MIT"
	info.Priority = "optional"
	info.MTime = b.time
	info.RPM.BuildHost = "localhost"
	// The default level, 9, would take several times as long, and save less than 1 %.
	info.Deb.Compression = "gzip:6"
	info.RPM.Compression = "gzip:6"
	info.DisableGlobbing = true
	info = nfpm.WithDefaults(info)
	name := f.packager.ConventionalFileName(info)
	if !b.isRelease {
		// Package managers sort 0.9.0~dev.20270103120000 before 0.9.0, and after the builds of earlier commits.
		info.Prerelease = "dev." + b.time.Format("20060102150405")
	}

	// nfpm reads the contents from the disk.
	dir, err := os.MkdirTemp(b.work, "package-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	for _, c := range slices.Concat(contents, b.documentation(info.Name)) {
		staged := filepath.Join(dir, strings.ReplaceAll(c.name, "/", "_"))
		if err := os.WriteFile(staged, c.data, 0o600); err != nil {
			return err
		}
		info.Contents = append(info.Contents, &files.Content{
			Source:      staged,
			Destination: path.Join("/usr", strings.Replace(c.name, zshCompletions, f.zshCompletions, 1)),
			FileInfo:    &files.ContentFileInfo{Mode: fs.FileMode(c.mode)},
		})
	}
	var data bytes.Buffer
	if err := f.packager.Package(info, &data); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return b.write(name, data.Bytes())
}
