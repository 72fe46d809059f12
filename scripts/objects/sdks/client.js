// The AWS SDK for JavaScript as a client of test_sdks.py.

const fs = require("node:fs");
const readline = require("node:readline");
const s3 = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");

const client = new s3.S3Client({ forcePathStyle: true, maxAttempts: 1 });

const described = (it) => ({ etag: it.ETag, length: it.ContentLength, metadata: it.Metadata });

async function get(input, request) {
  const output = await client.send(new s3.GetObjectCommand(input));
  fs.writeFileSync(request.file, await output.Body.transformToByteArray());
  return described(output);
}

const operations = {
  get,
  download: get,
  head: async (input) => described(await client.send(new s3.HeadObjectCommand(input))),
  delete: async (input) => described(await client.send(new s3.DeleteObjectCommand(input))),
  async put(input, request) {
    const Body = fs.createReadStream(request.file);
    return described(await client.send(new s3.PutObjectCommand({ ...input, Body })));
  },
  async upload(input, request) {
    const params = { ...input, Body: fs.createReadStream(request.file) };
    return described(await new Upload({ client, params }).done());
  },
  async copy(input, request) {
    const command = new s3.CopyObjectCommand({ ...input, CopySource: request.source });
    return described((await client.send(command)).CopyObjectResult);
  },
  async presign(input, request) {
    const Command = request.method === "PUT" ? s3.PutObjectCommand : s3.GetObjectCommand;
    return { url: await getSignedUrl(client, new Command(input)), headers: {} };
  },
  async list({ Bucket }, request) {
    const [keys, prefixes] = [[], []];
    const input = { Bucket, Delimiter: request.delimiter };
    for await (const page of s3.paginateListObjectsV2({ client, pageSize: 2 }, input)) {
      keys.push(...(page.Contents ?? []).map((it) => it.Key));
      prefixes.push(...(page.CommonPrefixes ?? []).map((it) => it.Prefix));
    }
    return { keys, prefixes };
  },
};

async function respond(request) {
  const input = {
    Bucket: request.bucket,
    Key: request.key,
    Metadata: request.metadata,
    Range: request.range,
    IfMatch: request.ifMatch,
    IfNoneMatch: request.ifNoneMatch,
  };
  try {
    return await operations[request.op](input, request);
  } catch (error) {
    if (!(error instanceof s3.S3ServiceException)) throw error;
    return { status: error.$metadata.httpStatusCode, code: error.name };
  }
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    console.log(JSON.stringify(await respond(JSON.parse(line))));
  }
  client.destroy();
}

main();
