// The AWS SDK for Go as a client of test_sdks.py.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/aws/aws-sdk-go-v2/aws"
	signer "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/feature/s3/manager"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
	smithyhttp "github.com/aws/smithy-go/transport/http"
)

type request struct {
	Op, File, Method               string
	Bucket, Key, Source, Delimiter *string
	Range, IfMatch, IfNoneMatch    *string
	Metadata                       map[string]string
}

type response map[string]any

var ctx = context.Background()

// The PutObjectInput of Debian's version has no fields for conditions.
func (r request) conditions(options *s3.Options) {
	for name, value := range map[string]*string{"If-Match": r.IfMatch, "If-None-Match": r.IfNoneMatch} {
		if value != nil {
			options.APIOptions = append(options.APIOptions, smithyhttp.AddHeaderValue(name, *value))
		}
	}
}

func list(client *s3.Client, r request) (response, error) {
	keys, prefixes := []*string{}, []*string{}
	input := &s3.ListObjectsV2Input{Bucket: r.Bucket, Delimiter: r.Delimiter, MaxKeys: 2}
	for pages := s3.NewListObjectsV2Paginator(client, input); pages.HasMorePages(); {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return nil, err
		}
		for _, object := range page.Contents {
			keys = append(keys, object.Key)
		}
		for _, group := range page.CommonPrefixes {
			prefixes = append(prefixes, group.Prefix)
		}
	}
	return response{"keys": keys, "prefixes": prefixes}, nil
}

func presigned(link *signer.PresignedHTTPRequest, err error) (response, error) {
	if err != nil {
		return nil, err
	}
	headers := map[string]string{}
	for name, values := range link.SignedHeader {
		headers[name] = values[0]
	}
	return response{"url": link.URL, "headers": headers}, nil
}

func respond(client *s3.Client, r request) (response, error) {
	file, err := os.OpenFile(r.File, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	get := &s3.GetObjectInput{Bucket: r.Bucket, Key: r.Key, Range: r.Range, IfMatch: r.IfMatch, IfNoneMatch: r.IfNoneMatch}
	put := &s3.PutObjectInput{Bucket: r.Bucket, Key: r.Key, Metadata: r.Metadata, Body: file}
	switch r.Op {
	case "get":
		get.ChecksumMode = "ENABLED"
		output, err := client.GetObject(ctx, get)
		if err != nil {
			return nil, err
		}
		defer output.Body.Close()
		_, err = io.Copy(file, output.Body)
		return response{"etag": output.ETag, "metadata": output.Metadata}, err
	case "head":
		input := &s3.HeadObjectInput{Bucket: r.Bucket, Key: r.Key, IfMatch: r.IfMatch, IfNoneMatch: r.IfNoneMatch}
		output, err := client.HeadObject(ctx, input)
		if err != nil {
			return nil, err
		}
		return response{"etag": output.ETag, "length": output.ContentLength, "metadata": output.Metadata}, nil
	case "copy":
		output, err := client.CopyObject(ctx, &s3.CopyObjectInput{Bucket: r.Bucket, Key: r.Key, CopySource: r.Source})
		if err != nil {
			return nil, err
		}
		return response{"etag": output.CopyObjectResult.ETag}, nil
	case "presign":
		if r.Method == "GET" {
			return presigned(s3.NewPresignClient(client).PresignGetObject(ctx, get))
		}
		put.Body = nil
		return presigned(s3.NewPresignClient(client).PresignPutObject(ctx, put))
	case "list":
		return list(client, r)
	case "download":
		_, err = manager.NewDownloader(client).Download(ctx, file, get)
	case "upload":
		_, err = manager.NewUploader(client).Upload(ctx, put)
	case "put":
		_, err = client.PutObject(ctx, put, r.conditions)
	case "delete":
		_, err = client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: r.Bucket, Key: r.Key})
	default:
		err = fmt.Errorf("unknown operation %q", r.Op)
	}
	return response{}, err
}

func main() {
	client := s3.New(s3.Options{
		Credentials:      credentials.NewStaticCredentialsProvider(os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY"), ""),
		EndpointResolver: s3.EndpointResolverFromURL(os.Getenv("GATEWAY")),
		Region:           "us-east-1",
		Retryer:          aws.NopRetryer{},
		UsePathStyle:     true,
	})
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var r request
		if err := input.Decode(&r); err != nil {
			log.Fatal(err)
		}
		output, err := respond(client, r)
		var service smithy.APIError
		var http interface{ HTTPStatusCode() int }
		if errors.As(err, &service) && errors.As(err, &http) {
			output = response{"status": http.HTTPStatusCode(), "code": service.ErrorCode()}
		} else if err != nil {
			log.Fatal(err)
		}
		if err := json.NewEncoder(os.Stdout).Encode(output); err != nil {
			log.Fatal(err)
		}
	}
}
