// Command image writes a container image of zue-server, as an archive in the OCI format. The image contains only this program,
// which runs as an unprivileged user. The same files give the same image, byte for byte.
//
//	image <output.tar> <zue-server> <copyright>
package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path"
	"runtime"
)

const (
	// user is the number of the user and the group as which the server runs, the usual one in images without users.
	user = 65532
	// name is the name of the image after "podman load".
	name = "localhost/zue-server:latest"
)

func main() {
	if len(os.Args) != 4 {
		fmt.Fprintln(os.Stderr, "usage: image <output.tar> <zue-server> <copyright>")
		os.Exit(2)
	}
	if err := run(os.Args[1], os.Args[2], os.Args[3]); err != nil {
		fmt.Fprintln(os.Stderr, "image:", err)
		os.Exit(1)
	}
}

func run(output, server, copyright string) error {
	program, err := os.ReadFile(server)
	if err != nil {
		return err
	}
	license, err := os.ReadFile(copyright)
	if err != nil {
		return err
	}
	return os.WriteFile(output, build(program, license), 0o644)
}

// build returns the archive. The only layer has the program, its license, and the directories to which the server may
// write.
func build(program, license []byte) []byte {
	files := archive([]file{
		{name: "tmp/", mode: 0o1777},
		{name: "usr/bin/zue-server", mode: 0o755, data: program},
		{name: "usr/share/doc/zue-server/copyright", mode: 0o644, data: license},
		{name: "var/lib/zue/", mode: 0o750, owner: user},
	})
	var layer bytes.Buffer
	z := gzip.NewWriter(&layer)
	_, err := z.Write(files)
	must(errors.Join(err, z.Close()))
	var blobs []file
	add := func(mediaType string, data []byte) object {
		digest := fmt.Sprintf("%x", sha256.Sum256(data))
		blobs = append(blobs, file{name: path.Join("blobs/sha256", digest), mode: 0o644, data: data})
		return object{"mediaType": mediaType, "digest": "sha256:" + digest, "size": len(data)}
	}
	layerBlob := add("application/vnd.oci.image.layer.v1.tar+gzip", layer.Bytes())
	config := add("application/vnd.oci.image.config.v1+json", encode(configuration(files)))
	manifest := add("application/vnd.oci.image.manifest.v1+json", encode(object{
		"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "config": config, "layers": []object{layerBlob},
	}))
	// Podman and Docker look for the name in different annotations.
	manifest["annotations"] = object{"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name}
	return archive(append([]file{
		{name: "oci-layout", mode: 0o644, data: encode(object{"imageLayoutVersion": "1.0.0"})},
		{name: "index.json", mode: 0o644, data: encode(object{"schemaVersion": 2, "manifests": []object{manifest}})},
	}, blobs...))
}

// configuration returns the configuration of the image, whose layer is the archive files.
func configuration(files []byte) object {
	return object{
		"architecture": runtime.GOARCH, "os": "linux",
		"config": object{
			"User":         fmt.Sprintf("%d:%d", user, user),
			"Entrypoint":   []string{"/usr/bin/zue-server"},
			"Cmd":          []string{"9000", "/var/lib/zue/data"},
			"Env":          []string{"PATH=/usr/bin", "ZUE_LISTEN=0.0.0.0"},
			"ExposedPorts": object{"9000/tcp": object{}},
			"Volumes":      object{"/var/lib/zue": object{}},
		},
		"rootfs": object{"type": "layers", "diff_ids": []string{fmt.Sprintf("sha256:%x", sha256.Sum256(files))}},
	}
}

type object map[string]any

// encode returns v as JSON, with sorted keys.
func encode(v object) []byte {
	b, err := json.Marshal(v)
	must(err)
	return b
}

// file is a file of a tar archive, or a directory if its name ends with a slash.
type file struct {
	name  string
	mode  int64
	owner int
	data  []byte
}

// archive returns a tar archive with the files. They have no time.
func archive(files []file) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, f := range files {
		must(w.WriteHeader(&tar.Header{Name: f.name, Mode: f.mode, Uid: f.owner, Gid: f.owner, Size: int64(len(f.data))}))
		_, err := w.Write(f.data)
		must(err)
	}
	must(w.Close())
	return b.Bytes()
}

// must panics at an error that only a bug can cause: the image is built in memory, with fixed names and types.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
