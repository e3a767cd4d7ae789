//go:build etcd

package main

import (
	"context"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// The build tag spares a machine without etcd the download and the compilation of gRPC.
func init() {
	clients["etcd"] = func(j job) client {
		kv := must(etcd.New(etcd.Config{Endpoints: []string{j.Address}, Logger: zap.NewNop()}))
		return client{
			put: func(ctx context.Context, _ int, r record) error {
				_, err := kv.Put(ctx, r.key, r.value)
				return err
			},
			get: func(ctx context.Context, key string) (string, error) {
				reply, err := kv.Get(ctx, key)
				if err != nil || len(reply.Kvs) == 0 {
					return "", err
				}
				return string(reply.Kvs[0].Value), nil
			},
		}
	}
}
